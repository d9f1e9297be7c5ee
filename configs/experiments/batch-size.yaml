# Tests whether larger batches change the outcome of the experiment `methods`. The task and the learning rate are the
# same, but no training prompt repeats and accuracy is measured with greedy decoding.
title: 8 and 64 prompts per step on SmolLM2-135M-Instruct
base:
  preset: short/sums
  overrides: ["data.train.0.path=runs/tables/sums-large/train.jsonl"]
arms:
  gold-8: ["voting.labels=ground_truth", "rollout.prompts_per_step=8", "run.num_steps=24"]
  srt-8: ["voting.rule=majority", "rollout.prompts_per_step=8", "run.num_steps=24"]
  anchored-8: ["voting.labels=anchored", "rollout.prompts_per_step=8", "run.num_steps=24"]
  gold-64: ["voting.labels=ground_truth", "rollout.prompts_per_step=64", "run.num_steps=12"]
  srt-64: ["voting.rule=majority", "rollout.prompts_per_step=64", "run.num_steps=12"]
  anchored-64: ["voting.labels=anchored", "rollout.prompts_per_step=64", "run.num_steps=12"]
seeds: 3
evaluation:
  data: [{path: runs/tables/sums-large/test.jsonl}]
  completions: 1
  temperatures: [0]
  every_steps: 4
figures:
  gold_gain_8_prompts: {name: gain, options: {arm: gold-8}}
  srt_gain_8_prompts: {name: gain, options: {arm: srt-8}}
  anchored_gain_8_prompts: {name: gain, options: {arm: anchored-8}}
  gold_gain_64_prompts: {name: gain, options: {arm: gold-64}}
  srt_gain_64_prompts: {name: gain, options: {arm: srt-64}}
  anchored_gain_64_prompts: {name: gain, options: {arm: anchored-64}}
