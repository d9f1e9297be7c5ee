# The next level without labels, using the current policy's votes (v2 Fig. 2). Starts from rg-bitwise-2-gold.
extends: paper/rg-base
run: {dir: runs/paper/rg-bitwise-3, num_steps: 200}
model: {path: runs/paper/rg-bitwise-2-gold/model}
data:
  train:
    - path: prepared/rg_bitwise_3.parquet
evaluation:
  data:
    - path: prepared/rg_bitwise_3_eval.parquet
