# Repeats `blind` at half its learning rate, with the rate and evaluation interval that `collapse` uses for `reverse`
# and `sort`. At the higher rate, accuracy falls within two or three steps and some alarms are late. This experiment
# tests whether they are timely when accuracy falls more slowly. It has four tasks, four seeds and 80 steps. It was
# designed after half of the results of `blind` were known. Every run of both experiments is reported.
title: Blind test of the collapse guard at half the learning rate
source: "arXiv 2505.21444, figure 3: accuracy falls while agreement is rewarded"
base:
  preset: mini/pairs
  overrides: ["run.num_steps=80", "learner.learning_rate=3e-4"]
arms:
  pairs: {preset: mini/pairs}
  part: {preset: mini/part}
  sums: {preset: mini/sums}
  twice: {preset: mini/twice}
seeds: 4
evaluation:
  every_steps: 4
figures:
  slow_collapsed: collapsed
  slow_early_share: early_alarms
  slow_lead_steps: alarm_lead
  slow_false_alarms: false_alarms
  slow_pick_gap: pick_gap
