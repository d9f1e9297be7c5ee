# Compares the preset short/sums-in-words with the base model, with a format-only control and with adaptive sampling.
# Run it on an otherwise idle machine, because it compares times.
title: Sums in words with SmolLM2-135M-Instruct
base: short/sums-in-words
arms:
  vote: ["voting.rule=majority"]
  adaptive: ["voting.rule=majority", "rollout.adaptive.first_wave=2"]
  format-only: ["voting.rule=format_only"]
seeds: 3
evaluation: {completions: 1, temperatures: [0], every_steps: 2}
figures:
  headline_over_base_greedy: {name: gain, options: {arm: vote}}
  headline_over_format_only: {name: ahead_of, options: {arm: vote, of: format-only}}
  headline_adaptive_token_ratio: {name: times_as_cheap, options: {arm: adaptive, than: vote, cost: tokens}}
  headline_adaptive_seconds_ratio: {name: times_as_cheap, options: {arm: adaptive, than: vote, cost: seconds}}
