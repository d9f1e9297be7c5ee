# Self-rewarded training of a model with 0.75 M parameters that starts out adding five numbers unreliably. The run uses
# no labels, two samplers and two ZeRO-2 ranks. It takes four to eight minutes on two cores.
extends: replication
run:
  dir: runs/demo
  seed: 0
  num_steps: 48
model:
  path: data/demo/base
data:
  train:
    # basic_arithmetic generates entry i from seed + i. With these two seeds, no held-out prompt is a training prompt.
    - path: reasoning_gym:basic_arithmetic
      size: 2048
      seed: 710000
      task_options: &task
        min_terms: 5
        max_terms: 5
        min_digits: 1
        max_digits: 1
        operators: ["+"]
        allow_parentheses: false
        allow_negation: false
  max_prompt_tokens: 24
rollout:
  num_samplers: 2
  prompts_per_step: 64
  completions_per_prompt: 16
  max_completion_tokens: 24
  temperature: 1.0
  # At this model size, float32 is as fast as bfloat16 on recent CPUs and much faster on CPUs without native bfloat16.
  dtype: float32
voting:
  extractor: boxed
  equivalence: exact
  rule: majority
learner:
  num_ranks: 2
  zero_stage: 2
  algorithm: rloo
  # At 2e-4, with half the prompts per step, accuracy falls by a third in ten steps.
  learning_rate: 1.0e-4
  warmup_steps: 5
  weight_decay: 0.0
  max_tokens_per_micro_batch: 2048
  precision: float32
  # The KL from the base model is logged but not penalized.
  kl: {measure: true}
evaluation:
  data:
    - path: reasoning_gym:basic_arithmetic
      size: 400
      seed: 1000000
      task_options: *task
  completions_per_prompt: 16
checkpoint:
  every_steps: 0
cluster:
  device: auto
  # More threads would slow down a model this small.
  cpus_per_sampler: 1
  cpus_per_rank: 1
  kv_cache_gib: 0.5
