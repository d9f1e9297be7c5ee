# SmolLM2-135M-Instruct learns to call a calculator when it multiplies three-digit numbers.
extends: replication
run: {dir: runs/calculator, num_steps: 5}
model: {path: HuggingFaceTB/SmolLM2-135M-Instruct}
data: {train: [{path: runs/tasks/calculator/train.jsonl}], chat_template: never, max_prompt_tokens: 160}
rollout:
  prompts_per_step: 8
  completions_per_prompt: 8
  max_completion_tokens: 40
  stop: ["\n"]
  tools: ["quorum.tools:calc"]
  tool_calls: {max_turns: 1}
voting: {extractor: last_number}
# Without dithering, rounding to bfloat16 removes most of these few updates.
learner: {learning_rate: 1.0e-5, dither: true}
evaluation: {data: [{path: runs/tasks/calculator/test.jsonl}], completions_per_prompt: 1}
sync: {verify_every: 0}
checkpoint: {every_steps: 0}
cluster: {kv_cache_gib: 1}
