# Checks for false alarms in long runs without a collapse, on tasks that were not used to tune the guard's thresholds.
title: False alarms of the collapse guard on healthy runs
source: "control runs with ground-truth labels or a low learning rate"
base:
  preset: mini/nines
  overrides: ["run.num_steps=200", "rollout.prompts_per_step=8", "rollout.completions_per_prompt=8"]
arms:
  nines-gold: {preset: mini/nines, overrides: ["voting.labels=ground_truth"]}
  nines-srt: {preset: mini/nines, overrides: ["learner.learning_rate=3e-5"]}
  turn-gold: {preset: mini/turn, overrides: ["voting.labels=ground_truth"]}
  turn-srt: {preset: mini/turn, overrides: ["learner.learning_rate=3e-5"]}
seeds: 3
evaluation:
  every_steps: 25
figures:
  healthy_false_alarms: false_alarms
  healthy_collapsed: collapsed
  healthy_run_steps: healthy_steps
