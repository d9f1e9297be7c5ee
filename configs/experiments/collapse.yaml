# Trains until collapse, to measure when the guard raises an alarm and which checkpoint it would pick. The guard takes
# no action.
title: Collapse and its detection in prolonged self-training
source: "arXiv 2505.21444, figure 3: accuracy falls while agreement is rewarded"
base:
  preset: mini/reverse
arms:
  addition: {preset: mini/addition, overrides: ["learner.learning_rate=2e-4", "run.num_steps=88"]}
  reverse: {preset: mini/reverse, overrides: ["learner.learning_rate=3e-4", "run.num_steps=80"]}
  walk: {preset: mini/walk, overrides: ["learner.learning_rate=7e-4", "run.num_steps=48"]}
  sort: {preset: mini/sort, overrides: ["learner.learning_rate=3e-4", "run.num_steps=100"]}
  crash: {preset: mini/walk, overrides: ["learner.learning_rate=1e-3", "run.num_steps=60"]}
seeds: 4
evaluation:
  every_steps: 4
figures:
  # The guard's thresholds were tuned on all of these tasks, so this is not a test on unseen tasks. Tuning started from
  # `addition`, which therefore counts only toward the number of collapses.
  collapse_ratio: {name: final_over_peak, options: {arm: crash}}
  collapse_reward: {name: final, options: {arm: crash, metric: vote/reward_mean}}
  crash_early_share: {name: early_alarms, options: {arm: crash}}
  known_collapsed: {name: collapsed, options: {arm: [addition, reverse, walk, sort]}}
  known_early_share: {name: early_alarms, options: {arm: [reverse, walk, sort]}}
  known_lead_steps: {name: alarm_lead, options: {arm: [reverse, walk, sort]}}
  label_free_pick_gap: {name: pick_gap, options: {arm: [addition, reverse, walk, sort]}}
