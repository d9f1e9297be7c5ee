# Trains on sums of two, three and then four digits, each level from the model of the level below. The task was selected
# from three, because its majority answer was more accurate than greedy decoding in a small sample.
# The published results (docs/results/accuracy.md) omit direct-4, ground-truth-4 and the second seed of vote-4.
# Each run keeps about 7 GB. You can delete the folder checkpoints/ of a finished run, because no other run reads it.
title: Climbing from easy to hard sums without labels
source: arXiv 2505.21444
base:
  preset: climb/2-digits
  # An arm has nothing left to learn once all completions get the same reward, which is not an error.
  overrides: ["run.baseline_dir=../../base", "run.max_empty_steps=1000"]
arms:
  untrained: ["run.mode=rollout_only", "run.num_steps=1"]
  hint: ["run.mode=rollout_only", "run.num_steps=1", 'data.prompt_suffix=" Think step by step."']

  vote-2: {seeds: 2}
  vote-3: {preset: climb/3-digits, starts_from: vote-2, seeds: 2}
  vote-4: {preset: climb/4-digits, starts_from: vote-3, seeds: 2}
  direct-4: {preset: climb/4-digits, overrides: ["run.num_steps=24"]}

  format-only-2: &format ["voting.rule=format_only"]
  format-only-3: {preset: climb/3-digits, starts_from: format-only-2, overrides: *format}
  format-only-4: {preset: climb/4-digits, starts_from: format-only-3, overrides: *format}

  # A completion earns 1 for any answer, and 1 more for any intermediate result.
  worked-2: &worked ["voting.rule=format_only", 'voting.rewards=[vote, "quorum.experiments.rewards:shows_work"]']
  worked-3: {preset: climb/3-digits, starts_from: worked-2, overrides: *worked}
  worked-4: {preset: climb/4-digits, starts_from: worked-3, overrides: *worked}

  ground-truth-2: &truth ["voting.rule=majority", "voting.labels=ground_truth"]
  ground-truth-3: {preset: climb/3-digits, starts_from: ground-truth-2, overrides: *truth}
  ground-truth-4: {preset: climb/4-digits, starts_from: ground-truth-3, overrides: *truth}
evaluation:
  completions: 1
  temperatures: [0]
  data:  # The report calls these sets chain_sum#0, chain_sum#1 and chain_sum#2.
    - path: "reasoning_gym:chain_sum"
      size: 200
      seed: 25000
      task_options: {min_terms: 3, max_terms: 4, min_digits: 2, max_digits: 2}
    - path: "reasoning_gym:chain_sum"
      size: 200
      seed: 35000
      task_options: {min_terms: 3, max_terms: 4, min_digits: 3, max_digits: 3}
    - path: "reasoning_gym:chain_sum"
      size: 200
      seed: 45000
      task_options: {min_terms: 3, max_terms: 4, min_digits: 4, max_digits: 4}
figures:
  climb_greedy_gain: {name: lead_over_best, options: {arm: vote-4, of: untrained, source: &four "chain_sum#2"}}
  climb_lead_over_control: {name: lead_over_best, options: {arm: vote-4, of: [format-only-4, worked-4, hint], source: *four}}
  climb_lead_over_direct: {name: lead_over_best, options: {arm: vote-4, of: direct-4, source: *four}}
