# Running sums modulo 10. Not used to tune the guard's thresholds.
extends: mini/base
run: {dir: runs/mini/sums}
model: {path: runs/miniatures/sums/base}
data: {train: [{path: runs/miniatures/sums/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/sums/test.parquet, size: 96}]}
learner: {learning_rate: 1.5e-4}
