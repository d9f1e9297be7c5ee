# Trains the easiest level on ground truth, as the start for the next level (v2 Fig. 2).
# The paper does not state the number of steps.
extends: paper/rg-base
run: {dir: runs/paper/rg-family-4-gold, num_steps: 400}
data:
  train:
    - path: prepared/rg_family_4.parquet
evaluation:
  data:
    - path: prepared/rg_family_4_eval.parquet
voting: {labels: {name: ground_truth}}
