# Compares adaptive sampling with full sampling, on a task where many groups are unanimous. The arm `half-size` tests
# whether plainly halving the groups saves as much. The two cheaper arms take more steps, in case they need them.
# Run it on an otherwise idle machine, because it compares times.
title: Adaptive sampling with SmolLM2-135M-Instruct
base: short/sequences
arms:
  full: ["voting.rule=majority"]
  adaptive: ["voting.rule=majority", "rollout.adaptive={first_wave: 3, full_share: 0.125}", "run.num_steps=12"]
  half-size: ["voting.rule=majority", "rollout.completions_per_prompt=8", "run.num_steps=12"]
  format-only: ["voting.rule=format_only"]
seeds: 3
evaluation: {completions: 1, temperatures: [0], every_steps: 2}
figures:
  sequences_over_base_greedy: {name: gain, options: {arm: full}}
  sequences_over_format_only: {name: ahead_of, options: {arm: full, of: format-only}}
  adaptive_token_ratio: {name: times_as_cheap, options: {arm: adaptive, than: full, cost: tokens}}
  adaptive_seconds_ratio: {name: times_as_cheap, options: {arm: adaptive, than: full, cost: seconds}}
  half_size_token_ratio: {name: times_as_cheap, options: {arm: half-size, than: full, cost: tokens}}
  half_size_seconds_ratio: {name: times_as_cheap, options: {arm: half-size, than: full, cost: seconds}}
