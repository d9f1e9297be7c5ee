# Trains the task of the experiment calculator with rewards that ignore the vote.
title: Controls for calls to a calculator with SmolLM2-135M-Instruct
base: tasks/calculator
arms:
  format-only: ["voting.rule=format_only"]
  random: ["voting.rule=random"]
evaluation: {completions: 1}
figures:
  calculator_format_only_sampled: {name: final, options: {arm: format-only}}
  calculator_random_sampled: {name: final, options: {arm: random}}
