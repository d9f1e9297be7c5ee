# Bitwise arithmetic, one level of a curriculum without labels (v2 Fig. 5).
# Training starts from the final model of rg-bitwise-3.
extends: paper/rg-base
run: {dir: runs/paper/rg-bitwise-4-curriculum, num_steps: 200}
model: {path: runs/paper/rg-bitwise-3/model}
data:
  train:
    - path: prepared/rg_bitwise_4.parquet
evaluation:
  data:
    - path: prepared/rg_bitwise_4_eval.parquet
