# SmolLM2-135M-Instruct continues sequences such as "964, 966, 968," without labels. The base model is sure of many
# answers, so many groups are unanimous from the first step.
extends: short/sums
run: {dir: runs/sequences, num_steps: 8}
data:
  train: [{path: runs/tables/sequences/train.jsonl}]
  chat_template: "Count: {{ messages[-1].content }} "
rollout: {prompts_per_step: 24, completions_per_prompt: 16, temperature: 0.6}
learner: {learning_rate: 3.0e-6}
evaluation: {data: [{path: runs/tables/sequences/test.jsonl}], every_steps: 0}
