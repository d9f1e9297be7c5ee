# First level of a curriculum: reverse five digits, trained on ground truth. ladder-1 (seven digits) and ladder-2 (nine
# digits) each continue without labels from the previous level's model. First run:
#   python -m quorum.data.prepare.miniatures reverse runs/miniatures/ladder --every-level
extends: mini/base
run: {dir: runs/mini/ladder-0}
model: {path: runs/miniatures/ladder/base}
data: {train: [{path: runs/miniatures/ladder/level-0/train.parquet}]}
evaluation:
  data:
    - {path: runs/miniatures/ladder/level-0/test.parquet, size: 96}
    - {path: runs/miniatures/ladder/level-1/test.parquet, size: 96}
    - {path: runs/miniatures/ladder/level-2/test.parquet, size: 96}
  every_steps: 40
learner: {learning_rate: 7e-5}
voting: {labels: ground_truth}
