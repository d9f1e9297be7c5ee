# Blind test of the collapse guard with twice as many evaluations as `blind-slow`, at the same learning rate. It tests
# whether an alarm is late only if accuracy falls by more than a tenth between two evaluations. The protocol was fixed in
# advance:
# - Use the tasks of `blind` and `blind-slow` with new seeds. `twice` uses the higher learning rate of `blind`, because
# it collapses only there. `sums` is excluded because it collapsed in only one of nine runs.
# - Run seven seeds. If fewer than 12 runs lose a tenth of their accuracy, add two seeds per task.
# - Leave the guard unchanged, and report every run that starts.
title: Blind test of the collapse guard with twice as many evaluations
source: "arXiv 2505.21444, figure 3: accuracy falls while agreement is rewarded"
base:
  preset: mini/pairs
  overrides: ["run.num_steps=80", "learner.learning_rate=3e-4"]
arms:
  pairs: {preset: mini/pairs}
  part: {preset: mini/part}
  twice: {preset: mini/twice, overrides: ["learner.learning_rate=6e-4"]}
seeds: 7
first_seed: 10
evaluation:
  every_steps: 2
figures:
  fine_collapsed: collapsed
  fine_early_share: early_alarms
  fine_lead_steps: alarm_lead
  fine_false_alarms: false_alarms
  fine_pick_gap: pick_gap
