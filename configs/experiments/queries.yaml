# Tests whether a vote on the results of SQL queries improves greedy accuracy.
title: Votes on SQL queries with SmolLM2-360M-Instruct
base: tasks/queries
arms:
  vote: ["voting.rule=majority"]
  format-only: ["voting.rule=format_only"]
seeds: 2
evaluation: {completions: 1, temperatures: [0]}
figures:
  queries_over_base_greedy: {name: gain, options: {arm: vote}}
  queries_over_format_only: {name: ahead_of, options: {arm: vote, of: format-only}}
