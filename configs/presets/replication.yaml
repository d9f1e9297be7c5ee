# The base of the presets that repeat a published run. It states every setting that Quorum would otherwise choose for
# better or safer training. Such a run holds out nothing, never stops on a collapse and exports its last weights.
run: {dir: runs/replication}
data: {max_prompt_tokens: 1024}
rollout:
  tensor_parallel_size: 1
  prompts_per_step: 16
  completions_per_prompt: 16
  max_completion_tokens: 1024
  dispatch: {split_groups: never}
voting:
  equivalence: exact
  service: {num_replicas: 1}
learner:
  zero_stage: 2
  offload: none
  max_tokens_per_micro_batch: 16384
  lora: {rank: 0}
  updates_per_step: 1
  learning_rate: 1.0e-6
  max_update_kl: null
  max_kl_sample_tokens: null
  dither: false
  skip: {zero_gradient: false, min_sample: 64}
sync: {bucket_mib: 256}
evaluation: {data: [], every_steps: 0, max_prompts: 0, completions_per_prompt: 16}
checkpoint: {export: last, every_steps: 50, every_minutes: 0, keep_best: 0, best_metric: eval/health}
guard: {on_alarm: [], patience_steps: 20}
cluster: {kv_cache_gib: 1.0}
