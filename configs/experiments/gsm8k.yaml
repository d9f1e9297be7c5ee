# Compares the vote with ground-truth rewards and with a control that rewards any answer, after equally many steps.
title: Self-rewarded training of granite-4.0-350m on GSM8K
source: "arXiv 2505.21444, figure 2"
base: {preset: gsm8k, overrides: ["run.baseline_dir=../../base"]}
arms:
  vote: {overrides: ["voting.rule=majority"], seeds: 2}
  # The control has nothing left to learn once every completion has an answer, which is not an error.
  format-only: ["voting.rule=format_only", "run.max_empty_steps=1000"]
  ground-truth: ["voting.labels=ground_truth"]
evaluation: {completions: 8}
figures:
  gsm8k_sampled_gain: {name: gain, options: {arm: vote}}
  gsm8k_greedy_gain: {name: gain, options: {arm: vote, metric: eval/greedy_accuracy}}
  gsm8k_majority_gain: {name: gain, options: {arm: vote, metric: eval/majority_accuracy}}
  gsm8k_lead_over_control: {name: ahead_of, options: {arm: vote, of: format-only}}
  gsm8k_share_of_ground_truth: {name: share_of, options: {arm: vote, of: ground-truth}}
