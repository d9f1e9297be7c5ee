# Training on fixed pseudo-labels from the base model. The paper sees no collapse within 1,000 steps (v1 Fig. 7).
# Create the labels first:
#   quorum label Qwen/Qwen2.5-Math-7B prepared/dapo.parquet --preset paper/base --out runs/labels/dapo
extends: paper/base
run: {dir: runs/paper/qwen2.5-math-7b-dapo-offline, num_steps: 1000}
voting:
  labels: {name: table, options: {path: runs/labels/dapo/labels.parquet, missing: drop}}
