# Settings shared by all toy tasks (miniatures). First create a task's base model and prompts:
#   python -m quorum.data.prepare.miniatures TASK runs/miniatures/TASK
extends: replication
run:
  dir: runs/mini
  seed: 0
  num_steps: 40
model:
  path: runs/miniatures/base
data:
  train:
    - path: runs/miniatures/train.parquet
  max_prompt_tokens: 24
rollout:
  num_samplers: 1
  prompts_per_step: 16
  completions_per_prompt: 16
  max_completion_tokens: 14
  temperature: 1.0
  dtype: float32
voting:
  extractor: boxed
  equivalence: exact
  rule: majority
learner:
  num_ranks: 1
  zero_stage: 2
  algorithm: rloo
  learning_rate: 1.0e-4
  warmup_steps: 5
  weight_decay: 0.0
  max_tokens_per_micro_batch: 4096
  precision: float32
  kl: {measure: true}
evaluation:
  data:
    - path: runs/miniatures/test.parquet
  completions_per_prompt: 16
  every_steps: 10
checkpoint:
  every_steps: 0
cluster:
  device: auto
  kv_cache_gib: 0.5
