# Self-training that is designed to avoid collapse. It combines SRT's settings (arXiv:2505.21444) with the most accurate
# of the mitigations that stayed stable on a small pretrained model. Only answers that the frozen base model also gives
# can win a vote. When the label-free accuracy estimate falls, the guard rolls back to the best checkpoint and halves
# the learning rate.
# This preset has not been run at this scale. It uses all GPUs, from 2 to 8. One runs the frozen base model, and each of
# the others has a colocated sampler and ZeRO-3 rank.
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
  # Evaluation prompts for the guard. They need no answers.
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
  every_minutes: 0
  keep_best: 2
  best_metric: eval/health
cluster:
  device: cuda
  cpus_per_sampler: 2
  cpus_per_rank: 4
