# Uses a learning rate at which plain self-training collapses. Measures how long training lasts if only answers that the
# frozen base model also gives can win the vote, and the guard rolls back to the best checkpoint.
title: Prolonged self-training with and without anchored labels
source: "arXiv 2505.21444, figure 3; the mitigation is voting.labels=anchored"
base:
  preset: mini/addition
  overrides: ["learner.learning_rate=2e-4", "run.num_steps=200"]
arms:
  srt: ["voting.labels=vote"]
  sustained:
    - "voting.labels=anchored"
    - "guard.on_alarm=[lower_lr, rollback]"
    - "checkpoint.keep_best=2"
    - "checkpoint.best_metric=eval/health"
seeds: 3
evaluation:
  every_steps: 10
figures:
  srt_final_over_peak: {name: final_over_peak, options: {arm: srt}}
  sustained_factor: {name: times_as_long, options: {arm: sustained, than: srt}}
  sustained_loss: {name: lost_from_peak, options: {arm: sustained}}
