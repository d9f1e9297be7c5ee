# The next level without labels, using the current policy's votes (v2 Fig. 2). Starts from rg-family-4-gold.
extends: paper/rg-base
run: {dir: runs/paper/rg-family-5, num_steps: 200}
model: {path: runs/paper/rg-family-4-gold/model}
data:
  train:
    - path: prepared/rg_family_5.parquet
evaluation:
  data:
    - path: prepared/rg_family_5_eval.parquet
