# Reproduces the vote and reward of the official SRT code (github tajwarfahim/srt, self_learning.py), including its
# pitfalls. Raw strings vote, even if they are empty or come from truncated completions. The first answer wins a tie.
# The reward searches for the label anywhere in the response. A group without a label stays in the batch, with reward 0
# and no KL penalty. The entropy bonus is that code's default. Everything else follows the preset srt.
# The code's other options map to Quorum's settings as follows:
# - self_consistency_threshold: voting.elect.min_agreement
# - soft_reward: voting.rule.options.soft
# - oversampling_keep_fraction: voting.batch.keep_fraction
extends: replication
run:
  dir: runs/srt-compat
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
  extractor: boxed_raw
  equivalence: raw
  truncated: vote
  rule: srt_compat
  elect: {denominator: parsed, tie: first, min_agreement: 0.0}
  batch: {unlabeled: zero_reward}
learner:
  zero_stage: 3
  algorithm: rloo
  old_logprobs: recompute
  entropy_coefficient: 0.001
  learning_rate: 1e-6
  weight_decay: 0.01
  betas: [0.9, 0.999]
  max_grad_norm: 1.0
  gradient_checkpointing: true
  kl:
    coefficient: 0.001
    estimator: k3
sync:
  verify_every: 50
checkpoint:
  every_steps: 50
cluster:
  device: cuda
  cpus_per_sampler: 2
  cpus_per_rank: 4
