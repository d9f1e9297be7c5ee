# Nines' complement of each digit, with symmetric off-by-one errors. Not used to tune the guard's thresholds.
extends: mini/base
run: {dir: runs/mini/nines}
model: {path: runs/miniatures/nines/base}
data: {train: [{path: runs/miniatures/nines/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/nines/test.parquet, size: 96}]}
learner: {learning_rate: 1.5e-4}
