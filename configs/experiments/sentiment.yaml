# Tests whether a vote on class labels improves greedy accuracy.
title: Votes on class labels with SmolLM2-360M-Instruct
base: tasks/sentiment
arms:
  vote: ["voting.rule=majority"]
  format-only: ["voting.rule=format_only"]
seeds: 2
evaluation: {completions: 1, temperatures: [0]}
figures:
  sentiment_over_base_greedy: {name: gain, options: {arm: vote}}
  sentiment_over_format_only: {name: ahead_of, options: {arm: vote, of: format-only}}
