# Rotate a row of digits. The base model sometimes swaps neighbours. Not used to tune the guard's thresholds.
extends: mini/base
run: {dir: runs/mini/turn}
model: {path: runs/miniatures/turn/base}
data: {train: [{path: runs/miniatures/turn/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/turn/test.parquet, size: 96}]}
learner: {learning_rate: 1.5e-4}
