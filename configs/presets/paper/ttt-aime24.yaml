# Test-time training: the model trains on the test prompts, without their labels (v1 Fig. 4 and 5).
extends: paper/base
run: {dir: runs/paper/ttt-aime24, num_steps: 3000}
data:
  train:
    - path: prepared/aime24.parquet
evaluation:
  data:
    - path: prepared/aime24.parquet
