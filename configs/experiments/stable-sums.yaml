# Applies the default limits on the size of an update to a task that they were not chosen on.
title: The default small updates on sums in symbols with SmolLM2-135M-Instruct
base:
  preset: short/sums
  overrides:
    - learner.learning_rate=2e-6
    - learner.max_update_kl=0.01
    - learner.dither=true
    - learner.skip.zero_gradient=true
    - data.train.0.path=runs/tables/sums-large/train.jsonl
    - run.num_steps=24
    - rollout.max_completion_tokens=8
arms:
  vote: ["voting.rule=majority"]
seeds: 3
evaluation: {data: [{path: runs/tables/sums-large/test.jsonl}], completions: 1, temperatures: [0]}
figures:
  stable_sums_over_base_greedy: {name: gain, options: {arm: vote}}
