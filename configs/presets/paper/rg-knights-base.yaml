# Knights and knaves from Reasoning Gym. An answer has several wordings ("an angel" or "a angel", either person first),
# so the task's scorer compares answers. Only a full score counts as equal.
extends: paper/rg-base
run: {dir: runs/paper/rg-knights-base}
data:
  train:
    - path: prepared/rg_knights_2.parquet
voting:
  equivalence: {name: reasoning_gym, options: {task: knights_knaves}}
evaluation:
  data:
    - path: prepared/rg_knights_2_eval.parquet
