# Three tasks from `collapse`, with a guard that rolls back to the checkpoint with the best estimated accuracy and
# halves the learning rate.
title: Prolonged self-training with guard rollbacks
source: "arXiv 2505.21444, section 4.2, where label-free mitigations delay the collapse"
base:
  preset: mini/reverse
  overrides:
    - "guard.on_alarm=[lower_lr, rollback]"
    - "checkpoint.keep_best=2"
    - "checkpoint.best_metric=eval/health"
arms:
  addition: {preset: mini/addition, overrides: ["learner.learning_rate=2e-4", "run.num_steps=88"]}
  reverse: {preset: mini/reverse, overrides: ["learner.learning_rate=3e-4", "run.num_steps=80"]}
  walk: {preset: mini/walk, overrides: ["learner.learning_rate=7e-4", "run.num_steps=48"]}
seeds: 3
evaluation:
  every_steps: 4
figures:
  guard_kept: {name: final_over_peak, options: {arm: [addition, reverse, walk]}}
  guard_kept_worst: {name: final_over_peak, options: {arm: [addition, reverse, walk], worst: true}}
