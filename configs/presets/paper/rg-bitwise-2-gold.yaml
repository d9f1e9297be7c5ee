# Trains the easiest level on ground truth, as the start for the next level (v2 Fig. 2).
extends: paper/rg-base
run: {dir: runs/paper/rg-bitwise-2-gold, num_steps: 950}
data:
  train:
    - path: prepared/rg_bitwise_2.parquet
evaluation:
  data:
    - path: prepared/rg_bitwise_2_eval.parquet
voting: {labels: {name: ground_truth}}
