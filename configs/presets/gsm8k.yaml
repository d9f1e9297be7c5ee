# Trains granite-4.0-350m on GSM8K (Cobbe and others, arXiv 2110.14168) without its answers. The recipe is the default one
# on a CPU, without the early stop and the selection. To read files instead of the Hub, add:
#   data.train.0.path=train.jsonl evaluation.data.0.path=test.jsonl
extends: replication
run: {dir: runs/gsm8k, num_steps: 32}
model: {path: ibm-granite/granite-4.0-350m}
data:
  train: [{path: "openai/gsm8k:main", size: 2000}]
  max_prompt_tokens: 384
rollout: {prompts_per_step: 8, completions_per_prompt: 8, max_completion_tokens: 320, dispatch: {split_groups: spread}}
voting: {equivalence: value}
learner: {learning_rate: 2.0e-6, max_update_kl: 0.01, dither: true, skip: {zero_gradient: true}}
evaluation:
  data: [{path: "openai/gsm8k:main", split: test}]
  max_prompts: 250
  completions_per_prompt: 8
checkpoint: {every_steps: 4, keep: 1}
cluster: {kv_cache_gib: 2}
