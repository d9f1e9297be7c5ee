# Repeats `live-vote` with a base model whose majority is correct on three prompts in four instead of one in three. The
# design was fixed in advance. Create the base model and prompts with:
#   python -m quorum.data.prepare.miniatures nines runs/miniatures/nines-25 --noise 0.25 --steps 250
title: Policy votes versus frozen teacher votes when most majorities are correct
source: "arXiv 2505.21444v2, figure 2: evolving versus fixed teachers"
base:
  preset: mini/nines
  overrides:
    - "model.path=runs/miniatures/nines-25/base"
    - "data.train=[{path: runs/miniatures/nines-25/train.parquet}]"
    - "learner.learning_rate=1e-4"
    - "rollout.prompts_per_step=8"
arms:
  live: ["voting.labels=vote"]
  frozen: ["voting.labels={name: teacher, options: {num_completions: 16}}"]
seeds: 4
evaluation:
  data: [{path: runs/miniatures/nines-25/test.parquet, size: 96}]
  every_steps: 10
figures:
  live_over_frozen_nines: {name: ahead_of, options: {arm: live, of: frozen}}
  live_over_frozen_majority: {name: ahead_of, options: {arm: live, of: frozen, metric: eval/majority_accuracy}}
