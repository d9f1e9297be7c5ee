# Tests whether a majority that is often wrong improves with training, and whether voting with the current policy beats
# labels from the frozen base model. It uses 32 prompts per step, because 16 prompts and three seeds do not separate the
# two methods (39.9% and 38.3% accuracy). The design was fixed in advance.
title: Policy votes versus frozen teacher votes when the majority can improve
source: "arXiv 2505.21444v2, figure 2: evolving versus fixed teachers"
base:
  preset: mini/count
  overrides: ["rollout.prompts_per_step=32"]
arms:
  live: ["voting.labels=vote"]
  frozen: ["voting.labels={name: teacher, options: {num_completions: 16}}"]
seeds: 4
evaluation:
  every_steps: 10
figures:
  majority_gain: {name: gain, options: {arm: live, metric: eval/majority_accuracy}}
  live_over_frozen: {name: ahead_of, options: {arm: live, of: frozen}}
