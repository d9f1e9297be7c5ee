# As short/sums, with reasoning-gym's sums and differences of single digits. There are 200 such problems, and 24 of the
# evaluation's 64 come in training too, without their answers.
extends: short/sums
run: {dir: runs/short-gym-chain-sum}
data:
  train: [{path: "reasoning_gym:chain_sum", size: 96, task_options: &small {max_terms: 2, max_digits: 1}}]
  chat_template: "{{ messages[-1].content }}\nThe answer is "
evaluation:
  data: [{path: "reasoning_gym:chain_sum", size: 64, seed: 1000, task_options: *small}]
