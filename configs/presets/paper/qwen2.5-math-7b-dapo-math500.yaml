# qwen2.5-math-7b-dapo evaluated on MATH-500 (v2 Fig. 6). In the paper, it has collapsed by 800 steps.
extends: paper/base
run: {dir: runs/paper/qwen2.5-math-7b-dapo-math500, num_steps: 900}
evaluation:
  data:
    - path: prepared/math500.parquet
