# Knights and knaves, one level of a curriculum without labels (v2 Fig. 5).
# Training starts from the final model of rg-knights-2-gold.
extends: paper/rg-knights-base
run: {dir: runs/paper/rg-knights-3-curriculum, num_steps: 200}
model: {path: runs/paper/rg-knights-2-gold/model}
data:
  train:
    - path: prepared/rg_knights_3.parquet
evaluation:
  data:
    - path: prepared/rg_knights_3_eval.parquet
