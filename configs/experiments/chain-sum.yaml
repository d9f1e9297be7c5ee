# Compares `quorum train chain-sum` with a control that rewards any answer, and with a hint instead of training.
title: The defaults on chained sums with granite-4.0-350m
base: chain-sum
arms:
  vote: {seeds: 3}
  # The control has nothing left to learn once all completions contain an answer, which is not an error.
  format-only: ["voting.rule=format_only", "run.max_empty_steps=1000"]
  hint: ["run.mode=rollout_only", "run.num_steps=1", 'data.prompt_suffix=" Think step by step."']
evaluation: {completions: 4, every_steps: 8}
figures:
  chain_sum_greedy_gain: {name: gain, options: {arm: vote, metric: eval/greedy_accuracy}}
  chain_sum_lead_over_control: {name: ahead_of, options: {arm: vote, of: format-only, metric: eval/greedy_accuracy}}
