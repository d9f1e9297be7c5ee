# The task of short/sums-in-words with small, dithered updates under a KL ceiling.
extends: replication
run: {dir: runs/sums-stable, num_steps: 8}
model: {path: HuggingFaceTB/SmolLM2-135M-Instruct}
data:
  train: [{path: runs/tables/sums-in-words/train.jsonl}]
  chat_template: "We know that {{ messages[-1].content }} "
  max_prompt_tokens: 32
rollout:
  prompts_per_step: 32
  completions_per_prompt: 8
  max_completion_tokens: 4
  stop: ["\n", ".", ",", " "]
  dispatch: {split_groups: spread}
learner: {learning_rate: 2.0e-6, max_update_kl: 0.01, dither: true, skip: {zero_gradient: true}}
evaluation: {data: [{path: runs/tables/sums-in-words/test.jsonl}], completions_per_prompt: 4, every_steps: 0}
sync: {verify_every: 0}
checkpoint: {every_steps: 0}
cluster: {kv_cache_gib: 0.5}
