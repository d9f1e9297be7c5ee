# Differences of neighbouring digits, with symmetric off-by-one errors. Not used to tune the guard's thresholds.
extends: mini/base
run: {dir: runs/mini/gaps}
model: {path: runs/miniatures/gaps/base}
data: {train: [{path: runs/miniatures/gaps/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/gaps/test.parquet, size: 96}]}
learner: {learning_rate: 1.5e-4}
