# Blind test of the default collapse guard on four tasks that were not used to develop it. The protocol was fixed in
# advance:
# - Create the base models with `python -m quorum.data.prepare.miniatures TASK runs/miniatures/TASK`.
# - Use one learning rate, twice that of `reverse` and `sort` in `collapse`, so that 48 steps are enough to collapse.
# - Leave the detectors, thresholds and settings unchanged, whatever the result.
# - Run four seeds. If fewer than 12 of the 16 runs lose a tenth of their accuracy, add a fifth seed per task.
# - Report every run that starts.
title: Blind test of the collapse guard
source: "arXiv 2505.21444, figure 3: accuracy falls while agreement is rewarded"
base:
  preset: mini/pairs
  overrides: ["run.num_steps=48", "learner.learning_rate=6e-4"]
arms:
  pairs: {preset: mini/pairs}
  part: {preset: mini/part}
  sums: {preset: mini/sums}
  twice: {preset: mini/twice}
seeds: 4
evaluation:
  every_steps: 2
figures:
  guard_collapsed: collapsed
  guard_early_share: early_alarms
  guard_lead_steps: alarm_lead
  blind_false_alarms: false_alarms
  blind_pick_gap: pick_gap
