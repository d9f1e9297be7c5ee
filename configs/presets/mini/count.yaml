# Count a digit's occurrences. Misses accumulate, so the majority vote is wrong on most prompts at first and improves
# with training.
extends: mini/base
run: {dir: runs/mini/count}
model: {path: runs/miniatures/count/base}
data: {train: [{path: runs/miniatures/count/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/count/test.parquet, size: 96}]}
learner: {learning_rate: 1.0e-4}
