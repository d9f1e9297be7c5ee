# Compares the preset short/sums-stable with the base model and with two controls. Seed 0 is left out, because the recipe
# was checked on it.
title: The default small updates on sums in words with SmolLM2-135M-Instruct
base: short/sums-stable
arms:
  vote: ["voting.rule=majority"]
  format-only: ["voting.rule=format_only"]
  random: ["voting.rule=random"]
seeds: 5
first_seed: 1
evaluation: {completions: 1, temperatures: [0]}
figures:
  stable_over_base_greedy: {name: gain, options: {arm: vote}}
  stable_over_format_only: {name: ahead_of, options: {arm: vote, of: format-only}}
  stable_over_random: {name: ahead_of, options: {arm: vote, of: random}}
