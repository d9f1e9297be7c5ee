# SmolLM2-135M-Instruct learns sums of two-digit numbers without labels. Its accuracy rises and then falls. Prompts and
# answers are only a few tokens, so a run takes nine minutes on one core.
extends: replication
run: {dir: runs/short-sums, num_steps: 30}
model: {path: HuggingFaceTB/SmolLM2-135M-Instruct}
data:
  train: [{path: runs/tables/sums/train.jsonl}]
  # The prompt must start with a word. If it starts with a digit, the model gets almost no sum right.
  chat_template: "Calculate: {{ messages[-1].content }} "
  max_prompt_tokens: 32
rollout: {prompts_per_step: 8, completions_per_prompt: 8, max_completion_tokens: 4, stop: ["\n", ".", ",", " "]}
learner: {learning_rate: 1.0e-5}
evaluation:
  data: [{path: runs/tables/sums/test.jsonl}]
  completions_per_prompt: 4
  every_steps: 5
sync: {verify_every: 0}
checkpoint: {every_steps: 0}
cluster: {kv_cache_gib: 0.5}
