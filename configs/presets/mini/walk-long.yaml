# The task `walk` with two more moves. Create its model and prompts with:
#   python -m quorum.data.prepare.miniatures walk runs/miniatures/walk-long --level 1 --steps 400
extends: mini/walk
run: {dir: runs/mini/walk-long}
model: {path: runs/miniatures/walk-long/base}
data: {train: [{path: runs/miniatures/walk-long/train.parquet}]}
evaluation: {data: [{path: runs/miniatures/walk-long/test.parquet, size: 96}]}
