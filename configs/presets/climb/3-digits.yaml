# Like climb/2-digits, with numbers of three digits.
extends: climb/2-digits
run: {dir: runs/climb-3-digits}
data:
  train:
    - path: "reasoning_gym:chain_sum"
      size: 400
      seed: 30000
      task_options: {min_terms: 3, max_terms: 4, min_digits: 3, max_digits: 3}
