# The demo's task and base model, with the small batches and evaluation of the other toy tasks.
extends: demo
run: {dir: runs/mini/addition, num_steps: 40}
rollout: {num_samplers: 1, prompts_per_step: 16}
learner: {num_ranks: 1, max_tokens_per_micro_batch: 4096}
evaluation:
  data:
    - path: reasoning_gym:basic_arithmetic
      size: 96
      seed: 1000000
      task_options: {min_terms: 5, max_terms: 5, min_digits: 1, max_digits: 1, operators: ["+"], allow_parentheses: false, allow_negation: false}
  every_steps: 10
