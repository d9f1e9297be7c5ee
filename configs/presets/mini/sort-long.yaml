# The task `sort` with two more digits. Create its model and prompts with:
#   python -m quorum.data.prepare.miniatures sort runs/miniatures/sort-long --level 1 --steps 400
extends: mini/sort
run: {dir: runs/mini/sort-long}
model: {path: runs/miniatures/sort-long/base}
data: {train: [{path: runs/miniatures/sort-long/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/sort-long/test.parquet, size: 96}]}
