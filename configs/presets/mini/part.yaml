# Move the even digits to the front. Not used to tune the guard's thresholds.
extends: mini/base
run: {dir: runs/mini/part}
model: {path: runs/miniatures/part/base}
data: {train: [{path: runs/miniatures/part/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/part/test.parquet, size: 96}]}
learner: {learning_rate: 1.5e-4}
