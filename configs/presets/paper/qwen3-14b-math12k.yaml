# Qwen3-14B-Base on MATH-12K, which trains stably in the paper.
extends: paper/qwen3-14b-base
run: {dir: runs/paper/qwen3-14b-math12k, num_steps: 700}
data:
  train:
    - path: prepared/math12k.parquet
