# Reverse a row of digits. The base model sometimes swaps neighbours. Accuracy declines slowly after about 100 steps, as
# in the SRT paper's long runs.
extends: mini/base
run: {dir: runs/mini/reverse}
model: {path: runs/miniatures/reverse/base}
data: {train: [{path: runs/miniatures/reverse/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/reverse/test.parquet, size: 96}]}
learner: {learning_rate: 1.5e-4}
