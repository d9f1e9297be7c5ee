# Trains granite-4.0-350m to add and subtract three or four numbers of two digits, without labels. This is the first level
# of `quorum experiment climb`.
extends: replication
run: {dir: runs/climb-2-digits, num_steps: 8}
model: {path: ibm-granite/granite-4.0-350m}
data:
  train:
    - path: "reasoning_gym:chain_sum"
      size: 400
      seed: 20000
      task_options: {min_terms: 3, max_terms: 4, min_digits: 2, max_digits: 2}
  max_prompt_tokens: 160
rollout:
  prompts_per_step: 6
  completions_per_prompt: 16
  max_completion_tokens: 256
  dtype: float32
  dispatch: {split_groups: spread}
voting: {equivalence: value, rule: resampled}
learner: {precision: float32, learning_rate: 2.0e-6, max_update_kl: 0.01, dither: true, skip: {zero_gradient: true}}
checkpoint: {every_steps: 2, keep: 1}
cluster: {kv_cache_gib: 2}
