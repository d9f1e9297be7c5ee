# A walk modulo 10. Errors cancel, so the majority vote is correct from the start and single-sample accuracy catches up.
extends: mini/base
run: {dir: runs/mini/walk}
model: {path: runs/miniatures/walk/base}
data: {train: [{path: runs/miniatures/walk/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/walk/test.parquet, size: 96}]}
learner: {learning_rate: 3.0e-4}
