# Compares majority-vote rewards with ground-truth rewards, random rewards and offline training on the same votes.
# Compute is equal: every arm samples the same number of completions and trains on each one once.
title: Self-rewarded training versus ground-truth labels, random rewards and offline training
source: "arXiv 2505.21444, figure 2 and (version 2) table 1"
base:
  preset: mini/reverse
arms:
  # At the preset's learning rate of 1.5e-4, one seed in three collapses within these 40 steps.
  srt: ["voting.rule=majority", "learner.learning_rate=7e-5"]
  gold: ["voting.labels=ground_truth", "learner.learning_rate=7e-5"]
  random: ["voting.rule=random", "learner.learning_rate=7e-5"]
  # All three start from the base model. The paper starts DPO and ScPO from its best SFT checkpoint.
  sft: {distill: {method: sft, learning_rate: 1.0e-4}}
  dpo: {distill: {method: dpo, learning_rate: 1.0e-4}}
  scpo: {distill: {method: scpo, learning_rate: 1.0e-4}}
seeds: 3
evaluation:
  every_steps: 10
figures:
  srt_gain: {name: gain, options: {arm: srt}}
  srt_share_of_gold: {name: share_of, options: {arm: srt, of: gold}}
  random_share_of_srt: {name: share_of, options: {arm: random, of: srt}}
  sft_share_of_srt: {name: share_of, options: {arm: sft, of: srt}}
  dpo_share_of_srt: {name: share_of, options: {arm: dpo, of: srt}}
  scpo_share_of_srt: {name: share_of, options: {arm: scpo, of: srt}}
