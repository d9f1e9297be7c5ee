# Level 7 without labels, using the current policy's votes (v2 Fig. 2). Starts from rg-knights-2-gold.
extends: paper/rg-knights-base
run: {dir: runs/paper/rg-knights-7, num_steps: 200}
model: {path: runs/paper/rg-knights-2-gold/model}
data:
  train:
    - path: prepared/rg_knights_7.parquet
evaluation:
  data:
    - path: prepared/rg_knights_7_eval.parquet
