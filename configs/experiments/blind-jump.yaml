# Blind test of the collapse guard with `evaluation.on_warning`. Evaluations run only every 8 steps, and immediately after
# a step whose KL jumped. It tests whether alarms stay timely with fewer evaluations than in `blind-fine`. The protocol
# was fixed in advance:
# - Use the tasks and learning rates of `blind-fine` with new seeds.
# - Run seven seeds. If fewer than 12 runs lose a tenth of their accuracy, add two seeds per task.
# - Leave the detectors and thresholds unchanged, and report every run that starts.
title: Blind test of the collapse guard with evaluations triggered by KL jumps
source: "arXiv 2505.21444, figure 3: accuracy falls while agreement is rewarded"
base:
  preset: mini/pairs
  overrides: ["run.num_steps=80", "learner.learning_rate=3e-4", "guard.patience_steps=1"]
arms:
  pairs: {preset: mini/pairs}
  part: {preset: mini/part}
  twice: {preset: mini/twice, overrides: ["learner.learning_rate=6e-4"]}
seeds: 7
first_seed: 20
evaluation:
  every_steps: 8
  on_warning: true
figures:
  jump_collapsed: collapsed
  jump_early_share: early_alarms
  jump_lead_steps: alarm_lead
  jump_false_alarms: false_alarms
  jump_pick_gap: pick_gap
