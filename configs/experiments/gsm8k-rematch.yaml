# Trains the answer format first, and then compares the vote with more training of the format. The experiment is meant for
# a GPU, and has no published result.
# Run `--arm start` first. It has learned the format if its last four steps average under 125 tokens per completion.
title: The vote against the format-only control on GSM8K, from a common start
source: "arXiv 2505.21444, figure 2"
base:
  preset: gsm8k-rematch
  overrides:
    - run.baseline_dir=../../base
    - run.max_empty_steps=1000
    - rollout.dtype=float32
    - learner.precision=float32
    - checkpoint.every_steps=2
arms:
  start: {preset: gsm8k, overrides: ["voting.rule=format_only", "run.num_steps=16"], evaluate: false}
  vote: {starts_from: start, overrides: ["voting.rule=resampled"], seeds: 2}
  format-only: {starts_from: start, overrides: ["voting.rule=format_only"]}
first_seed: 1
evaluation: {completions: 4}
figures:
  gsm8k_rematch_lead: {name: lead_over_best, options: {arm: vote, of: format-only}}
  gsm8k_rematch_lead_low: {name: lead_over_best, options: {arm: vote, of: format-only, lower_bound: true}}
  gsm8k_rematch_greedy_lead: {name: ahead_of, options: {arm: vote, of: format-only, metric: eval/greedy_accuracy}}
