# Trains granite-4.0-350m to add and subtract three or four numbers of two digits, without labels. The model learns to
# show its work. Reasoning Gym generates the prompts. All other settings are Quorum's defaults.
run: {dir: runs/chain-sum, num_steps: 8}
model: {path: ibm-granite/granite-4.0-350m}
data:
  train:
    - path: "reasoning_gym:chain_sum"
      size: 400
      seed: 11
      task_options: &level {min_terms: 3, max_terms: 4, min_digits: 2, max_digits: 2}
rollout: {max_completion_tokens: 160}
evaluation:
  data: [{path: "reasoning_gym:chain_sum", size: 40, seed: 5000, task_options: *level}]
  every_steps: 8
