# Trains the model of `make demo` for 16 steps, and compares it with the base model and with two controls. One sampler
# and one learner rank keep the runs short.
title: A toy model stops guessing
base:
  preset: demo
  overrides:
    - model.path=data/demo/guessing
    - run.num_steps=16
    - rollout.prompts_per_step=32
    - rollout.num_samplers=1
    - learner.num_ranks=1
arms:
  vote: ["voting.rule=majority"]
  format-only: ["voting.rule=format_only"]
  random: ["voting.rule=random"]
seeds: 5
evaluation: {completions: 1, temperatures: [0]}
figures:
  guessing_over_base_greedy: {name: gain, options: {arm: vote}}
  guessing_over_format_only: {name: ahead_of, options: {arm: vote, of: format-only}}
  guessing_over_random: {name: ahead_of, options: {arm: vote, of: random}}
