# Like short/sums, with single-digit sums and differences from reasoning-gym. Only 200 such problems exist, so 24 of the
# 64 evaluation prompts also occur in training, without their answers.
extends: short/sums
run: {dir: runs/short-gym-chain-sum}
data:
  train: [{path: "reasoning_gym:chain_sum", size: 96, task_options: &small {max_terms: 2, max_digits: 1}}]
  chat_template: "{{ messages[-1].content }}\nThe answer is "
evaluation:
  data: [{path: "reasoning_gym:chain_sum", size: 64, seed: 1000, task_options: *small}]
