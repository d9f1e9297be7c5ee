# Test-time training: the model trains on the test prompts, without their labels (v1 Fig. 4 and 5).
extends: paper/base
run: {dir: runs/paper/ttt-aime25, num_steps: 600}
data:
  train:
    - path: prepared/aime25.parquet
evaluation:
  data:
    - path: prepared/aime25.parquet
