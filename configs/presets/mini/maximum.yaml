# Find the largest digit. The base model overlooks some digits. At a learning rate of 2e-3, training collapses within 30
# steps.
extends: mini/base
run: {dir: runs/mini/maximum}
model: {path: runs/miniatures/maximum/base}
data: {train: [{path: runs/miniatures/maximum/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/maximum/test.parquet, size: 96}]}
learner: {learning_rate: 3.0e-4}
