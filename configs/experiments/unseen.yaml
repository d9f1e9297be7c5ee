# Tests the guard, as tuned on `collapse`, on unseen base models, unseen problems and an unseen task (`turn`). Longer
# variants of known tasks use their learning rate from `collapse`, and `turn` uses that of the similar task `reverse`.
# Some arms keep their accuracy at these rates, so they also run at twice the rate. Create the longer variants with:
#   python -m quorum.data.prepare.miniatures TASK runs/miniatures/TASK-long --level 1 --steps 400      TASK: reverse, sort, walk
title: The collapse guard on tasks not used to develop it
source: "arXiv 2505.21444, figure 3: accuracy falls while agreement is rewarded"
base:
  preset: mini/turn
  overrides: ["run.num_steps=60", "learner.learning_rate=3e-4"]
arms:
  turn: {preset: mini/turn}
  reverse: {preset: mini/reverse-long}
  sort: {preset: mini/sort-long}
  walk: {preset: mini/walk-long, overrides: ["learner.learning_rate=7e-4"]}
  turn-fast: {preset: mini/turn, overrides: ["learner.learning_rate=6e-4"]}
  reverse-fast: {preset: mini/reverse-long, overrides: ["learner.learning_rate=6e-4"]}
seeds: 3
evaluation:
  every_steps: 4
figures:
  unseen_collapsed: collapsed
  unseen_early_share: early_alarms
  unseen_lead_steps: alarm_lead
  unseen_false_alarms: false_alarms
  unseen_pick_gap: pick_gap
