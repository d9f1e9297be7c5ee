# Self-training that is meant to last: SRT's setting (arXiv:2505.21444) with the most accurate of what lasted on a small
# pretrained model (docs/self-training.md). Only answers that the frozen base gives too may win a vote, and a guard goes
# back to the healthiest checkpoint, at half the learning rate, when the accuracy that it estimates without labels
# falls.
# Not yet run at this scale. It takes the GPUs that are there, from 2 up to 8: one draws with the frozen base, on each
# other one a sampler and a ZeRO-3 rank take turns.
#   quorum train sustained data.train.0.path=prompts.parquet evaluation.data.0.path=prompts.parquet
run:
  dir: runs/sustained
  seed: 69
  num_steps: 1000
model:
  path: Qwen/Qwen2.5-Math-7B
data:
  train:
    - path: ftajwar/deduplicated_dapo_dataset
  prompt_suffix: " Let's think step by step and output the final answer within \\boxed{}."
  max_prompt_tokens: 1024
rollout:
  prompts_per_step: 16
  completions_per_prompt: 32
  max_completion_tokens: 3072
  temperature: 1.0
  top_p: 1.0
voting:
  equivalence: math_verify
  rule: majority
  labels: anchored
guard:
  on_alarm: [lower_lr, rollback]
evaluation:
  # For the guard: any prompts, without answers.
  data:
    - {path: ftajwar/deduplicated_dapo_dataset, size: 128}
  completions_per_prompt: 16
  every_steps: 10
learner:
  zero_stage: 3
  algorithm: rloo
  learning_rate: 1e-6
  weight_decay: 0.01
  betas: [0.9, 0.999]
  max_grad_norm: 1.0
  gradient_checkpointing: true
  kl:
    coefficient: 0.001
sync:
  verify_every: 50
checkpoint:
  every_steps: 50
  keep_best: 2
  best_metric: eval/health
cluster:
  device: cuda
  cpus_per_sampler: 2
  cpus_per_rank: 4
