# The task `reverse` with two more digits. Create its model and prompts with:
#   python -m quorum.data.prepare.miniatures reverse runs/miniatures/reverse-long --level 1 --steps 400
extends: mini/reverse
run: {dir: runs/mini/reverse-long}
model: {path: runs/miniatures/reverse-long/base}
data: {train: [{path: runs/miniatures/reverse-long/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/reverse-long/test.parquet, size: 96}]}
