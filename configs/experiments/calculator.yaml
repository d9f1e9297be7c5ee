# Tests whether the vote teaches a model to call a calculator. The experiment calculator-controls has the controls.
title: Calls to a calculator with SmolLM2-135M-Instruct
base: tasks/calculator
arms:
  vote: ["voting.rule=majority"]
seeds: 3
evaluation: {completions: 1}
figures:
  calculator_greedy: {name: final, options: {arm: vote, metric: eval/greedy_accuracy}}
  calculator_sampled: {name: final, options: {arm: vote}}
