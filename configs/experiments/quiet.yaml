# Measures false alarms of the default guard on the tasks of `blind`, in runs that should keep their accuracy: training
# on ground truth, and self-training at a low learning rate. The protocol was fixed in advance: 24 runs of 210 steps, or
# 5,040 steps in total. A run that still loses a tenth of its accuracy is not healthy, so its steps and alarms are
# excluded.
title: Blind test of the collapse guard on healthy runs
source: "control runs with ground-truth labels or a low learning rate"
base:
  preset: mini/pairs
  overrides: ["run.num_steps=210", "rollout.prompts_per_step=8", "rollout.completions_per_prompt=8"]
arms:
  pairs-gold: {preset: mini/pairs, overrides: ["voting.labels=ground_truth"]}
  part-gold: {preset: mini/part, overrides: ["voting.labels=ground_truth"]}
  sums-gold: {preset: mini/sums, overrides: ["voting.labels=ground_truth"]}
  twice-gold: {preset: mini/twice, overrides: ["voting.labels=ground_truth"]}
  pairs-srt: {preset: mini/pairs, overrides: ["learner.learning_rate=3e-5"]}
  part-srt: {preset: mini/part, overrides: ["learner.learning_rate=3e-5"]}
  sums-srt: {preset: mini/sums, overrides: ["learner.learning_rate=3e-5"]}
  twice-srt: {preset: mini/twice, overrides: ["learner.learning_rate=3e-5"]}
seeds: 3
evaluation:
  every_steps: 30
figures:
  guard_false_alarms: false_alarms
  healthy_steps: healthy_steps
  num_collapsed_anyway: collapsed
