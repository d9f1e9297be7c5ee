# Double each digit, modulo 10. Not used to tune the guard's thresholds.
extends: mini/base
run: {dir: runs/mini/twice}
model: {path: runs/miniatures/twice/base}
data: {train: [{path: runs/miniatures/twice/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/twice/test.parquet, size: 96}]}
learner: {learning_rate: 1.5e-4}
