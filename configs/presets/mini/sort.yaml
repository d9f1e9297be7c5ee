# Sort a row of digits. The base model sometimes swaps neighbours. Accuracy declines later than on `reverse`.
extends: mini/base
run: {dir: runs/mini/sort}
model: {path: runs/miniatures/sort/base}
data: {train: [{path: runs/miniatures/sort/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/sort/test.parquet, size: 96}]}
learner: {learning_rate: 1.5e-4}
