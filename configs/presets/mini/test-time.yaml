# Test-time training: trains on the test prompts without their answers, and evaluates on the same prompts.
extends: mini/reverse
run: {dir: runs/mini/test-time}
data: {train: [{path: runs/miniatures/reverse/test.parquet, size: 96}]}
learner: {learning_rate: 7e-5}
