# Test-time training: the model trains on the test prompts, without their labels (v1 Fig. 4 and 5).
extends: paper/base
run: {dir: runs/paper/ttt-amc23, num_steps: 600}
data:
  train:
    - path: prepared/amc23.parquet
evaluation:
  data:
    - path: prepared/amc23.parquet
