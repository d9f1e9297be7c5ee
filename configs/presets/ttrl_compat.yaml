# Reproduces TTRL (arXiv:2504.16084). 64 completions vote, and the first 32 are trained on. The answer is taken from the
# box, else from after "answer is", else from the last number. Raw strings vote, the first answer wins a tie, and
# agreement is a fraction of all completions. The reward compares each answer with the label for mathematical
# equivalence. The update is GRPO with the KL in the loss, with eight optimizer updates per step (one per prompt) and
# old log-probabilities computed before the first.
# TTRL trains on its test set, so set data.train to your benchmark. Qwen2.5-Math's chat template asks for a boxed
# answer. For other models, ask for it in data.prompt_suffix.
extends: replication
run:
  dir: runs/ttrl-compat
  num_steps: 240
model:
  path: Qwen/Qwen2.5-Math-7B
data:
  train:
    - path: prompts.parquet
  max_prompt_tokens: 512
rollout:
  prompts_per_step: 8
  completions_per_prompt: 64
  max_completion_tokens: 3072
  temperature: 1.0
  top_p: 1.0
voting:
  extractor: {name: chain, options: {of: [boxed_raw, final_answer, last_number]}}
  equivalence: raw
  truncated: vote
  rule: ttrl_compat
  elect: {denominator: all, tie: first}
  batch: {unlabeled: zero_reward}
  train: {num_completions: 32, choose: first}
learner:
  zero_stage: 3
  algorithm: grpo
  loss: {name: ppo_clip, options: {dual_clip: 3.0}}
  updates_per_step: 8
  old_logprobs: recompute
  learning_rate: 5e-7
  betas: [0.9, 0.999]
  schedule: cosine
  warmup_steps: 58
  decay_updates: 1920
  gradient_checkpointing: true
  kl:
    coefficient: 0.001
    estimator: k3
    place: loss
sync:
  verify_every: 50
checkpoint:
  every_steps: 50
cluster:
  device: cuda
  cpus_per_sampler: 2
  cpus_per_rank: 4
