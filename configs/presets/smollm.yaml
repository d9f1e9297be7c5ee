# Trains the pretrained Hub model SmolLM2-360M-Instruct (0.7 GB) on sums of two numbers, without labels.
extends: replication
run: {dir: runs/smollm, num_steps: 6}
model: {path: HuggingFaceTB/SmolLM2-360M-Instruct}
data:
  train:
    # Entry i is generated from seed + i. With these two seeds, no held-out pair of numbers occurs in a training prompt,
    # in either order.
    - path: reasoning_gym:basic_arithmetic
      size: 256
      seed: 103000
      task_options: &sums
        min_terms: 2
        max_terms: 2
        min_digits: 2
        max_digits: 2
        operators: ["+"]
        allow_parentheses: false
        allow_negation: false
        format_style: natural
  max_prompt_tokens: 64
rollout: {prompts_per_step: 8, completions_per_prompt: 8, max_completion_tokens: 32}
learner: {learning_rate: 1.0e-5}
evaluation:
  data:
    - path: reasoning_gym:basic_arithmetic
      size: 32
      seed: 1000000
      task_options: *sums
  completions_per_prompt: 4
checkpoint: {every_steps: 0}
