# Applies the default limits on the size of an update to a task that they were not chosen on.
title: The default small updates on SQL queries with SmolLM2-360M-Instruct
base:
  preset: tasks/queries
  overrides:
    - learner.learning_rate=2e-6
    - learner.max_update_kl=0.01
    - learner.dither=true
    - learner.skip.zero_gradient=true
    - rollout.max_completion_tokens=512
    - learner.max_tokens_per_micro_batch=512    # This saves 3 GiB of memory and changes only the rounding.
arms:
  vote: ["voting.rule=majority"]
seeds: 3
evaluation: {completions: 1, temperatures: [0]}
figures:
  stable_queries_over_base_greedy: {name: gain, options: {arm: vote}}
