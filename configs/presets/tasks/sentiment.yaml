# SmolLM2-360M-Instruct classifies product reviews as positive or negative.
extends: replication
run: {dir: runs/sentiment, num_steps: 8}
model: {path: HuggingFaceTB/SmolLM2-360M-Instruct}
data: {train: [{path: runs/tasks/sentiment/train.jsonl}], max_prompt_tokens: 128}
rollout: {prompts_per_step: 8, completions_per_prompt: 8, max_completion_tokens: 6}
voting:
  extractor: {name: label, options: {classes: [positive, negative]}}
learner: {learning_rate: 5.0e-6}
evaluation: {data: [{path: runs/tasks/sentiment/test.jsonl}], completions_per_prompt: 4}
sync: {verify_every: 0}
checkpoint: {every_steps: 0}
cluster: {kv_cache_gib: 1}
