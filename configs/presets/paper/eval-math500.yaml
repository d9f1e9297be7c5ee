# The evaluation used in the figures of the paper's v2: MATH-500 only, with 32 completions per prompt.
extends: paper/base
run: {dir: runs/paper/eval-math500}
evaluation:
  data:
    - path: prepared/math500.parquet
