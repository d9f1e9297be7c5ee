# Tests whether votes on JSON records improve greedy accuracy.
title: Votes on JSON records with SmolLM2-360M-Instruct
base: tasks/records
arms:
  vote: ["voting.rule=majority"]
  format-only: ["voting.rule=format_only"]
  fields: ["voting.rule=fields"]
  verifier: ["voting.verifier=quorum.data.prepare.tasks:is_grounded"]
seeds: 2
evaluation: {completions: 1, temperatures: [0]}
figures:
  records_over_base_greedy: {name: gain, options: {arm: vote}}
  records_over_format_only: {name: ahead_of, options: {arm: vote, of: format-only}}
