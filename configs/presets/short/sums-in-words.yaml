# SmolLM2-135M-Instruct completes sentences such as "We know that 17 plus 42 equals" without labels. The base model
# nearly always answers with a number, so a gain cannot come from the answer format.
extends: short/sums
run: {dir: runs/sums-in-words, num_steps: 8}
data:
  train: [{path: runs/tables/sums-in-words/train.jsonl}]
  chat_template: "We know that {{ messages[-1].content }} "
rollout: {prompts_per_step: 32}
evaluation: {data: [{path: runs/tables/sums-in-words/test.jsonl}], every_steps: 0}
