# Early stopping with a small labelled split (v1 Fig. 6). The split's answers select a checkpoint and never affect the
# vote. Create the split first:
#   quorum data subset prepared/dapo.parquet --share 0.01 --out prepared/dapo_heldout.parquet
#   quorum data subset prepared/dapo.parquet --share 0.01 --invert --out prepared/dapo_rest.parquet
extends: paper/base
run: {dir: runs/paper/qwen2.5-math-7b-dapo-early-stop, num_steps: 600}
data:
  train:
    - path: prepared/dapo_rest.parquet
evaluation:
  data:
    - path: prepared/dapo_heldout.parquet
  every_steps: 50
checkpoint: {every_steps: 50, keep_best: 1, best_metric: eval/average_accuracy}
