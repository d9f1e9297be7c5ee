# Swap the digits of each pair. Not used to tune the guard's thresholds.
extends: mini/base
run: {dir: runs/mini/pairs}
model: {path: runs/miniatures/pairs/base}
data: {train: [{path: runs/miniatures/pairs/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/pairs/test.parquet, size: 96}]}
learner: {learning_rate: 1.5e-4}
