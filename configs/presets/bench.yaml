# Workload with which `quorum bench pipeline` measures the pipeline's overhead. The command fills in the paths.
extends: replication
run:
  dir: runs/bench
  num_steps: 1000
model:
  path: model
data:
  train:
    - path: prompts.jsonl
  max_prompt_tokens: 32
rollout:
  num_samplers: 2
  prompts_per_step: 32
  completions_per_prompt: 16
  max_completion_tokens: 192
voting:
  extractor: last_number
  # A randomly initialized model gives no repeated answers, so the first answer wins ties and every group is trained on.
  elect: {tie: first}
  truncated: vote
learner:
  num_ranks: 2
  zero_stage: 2
  learning_rate: 1.0e-6
  precision: float32
  max_tokens_per_micro_batch: 2048
  # The trainers that Quorum is compared with compute every completion, so Quorum does too.
  skip: {enabled: false}
checkpoint:
  every_steps: 0
report:
  audit: false
  tensorboard: false
  live: never
