# Training on fixed pseudo-labels from the base model (v1 Fig. 7). Create the labels first:
#   quorum label Qwen/Qwen2.5-Math-7B prepared/math12k.parquet --preset paper/base --out runs/labels/math12k
extends: paper/qwen2.5-math-7b-math12k
run: {dir: runs/paper/qwen2.5-math-7b-math12k-offline, num_steps: 700}
voting:
  labels: {name: table, options: {path: runs/labels/math12k/labels.parquet, missing: drop}}
