# Self-rewarded training with the hyperparameters of arXiv:2505.21444: Qwen2.5-Math-7B, majority-vote reward, RLOO, and
# the KL to the base model in the reward. There is no entropy bonus. The paper mentions none, although the official
# scripts keep a default of 0.001 (see paper/ablation-entropy-0.001). The run uses all GPUs, up to 8, with a sampler and
# a ZeRO-3 rank colocated on each. As in the paper, the run exports its last weights, even after a collapse.
extends: replication
run:
  dir: runs/srt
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
    estimator: k3  # As in the official scripts. In the reward, k3 constrains the policy much less than k1.
sync:
  verify_every: 50
checkpoint:
  every_steps: 50
cluster:
  device: cuda
  cpus_per_sampler: 2
  cpus_per_rank: 4
