# Like short/sums, with single-digit products from reasoning-gym in chat format. Only 100 such problems exist, so 34 of
# the 64 evaluation prompts also occur in training, without their answers.
extends: short/sums
run: {dir: runs/short-gym-products}
data:
  train: [{path: "reasoning_gym:products", size: 96, task_options: &small {max_terms: 2, max_digits: 1}}]
  chat_template: "<|im_start|>user\n{{ messages[-1].content }}<|im_end|>\n<|im_start|>assistant\nThe answer is "
  max_prompt_tokens: 40
evaluation:
  data: [{path: "reasoning_gym:products", size: 64, seed: 1000, task_options: *small}]
