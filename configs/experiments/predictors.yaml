# Tests which early metric predicts the gain from self-training, using ten base models of varying quality with the same
# training settings. Create the models whose names contain a number with:
#   python -m quorum.data.prepare.miniatures TASK runs/miniatures/TASK-NN --noise 0.NN --steps 250
# Create the prompts of `maximum` and `count` with the same command and their plain names.
title: What predicts the gain of self-training
source: "arXiv 2505.21444, which attributes the gain to the gap between majority-vote and single-sample accuracy"
base:
  preset: mini/nines
  overrides: ["learner.learning_rate=1e-4", "rollout.prompts_per_step=8"]
arms:
  nines: {preset: mini/nines}
  nines-20: {preset: mini/nines, overrides: ["model.path=runs/miniatures/nines-20/base"]}
  nines-25: {preset: mini/nines, overrides: ["model.path=runs/miniatures/nines-25/base"]}
  gaps: {preset: mini/gaps}
  gaps-20: {preset: mini/gaps, overrides: ["model.path=runs/miniatures/gaps-20/base"]}
  gaps-30: {preset: mini/gaps, overrides: ["model.path=runs/miniatures/gaps-30/base"]}
  turn: {preset: mini/turn}
  count-30: {preset: mini/count, overrides: ["model.path=runs/miniatures/count-30/base"]}
  maximum-20: {preset: mini/maximum, overrides: ["model.path=runs/miniatures/maximum-20/base"]}
  maximum-35: {preset: mini/maximum, overrides: ["model.path=runs/miniatures/maximum-35/base"]}
evaluation:
  every_steps: 10
figures:
  # A weak base model has more to gain, so a predictor is informative only if it beats `by_average`.
  by_agreement: {name: predicts, options: {by: eval/agreement_mean}}
  by_margin: {name: predicts, options: {by: eval/margin_mean}}
  by_short_gain: {name: predicts, options: {by: eval/health, after: 10}}
  by_average: {name: predicts, options: {by: eval/average_accuracy}}
  by_majority: {name: predicts, options: {by: eval/majority_accuracy}}
  by_lead: {name: predicts, options: {by: eval/majority_accuracy, minus: eval/average_accuracy}}
