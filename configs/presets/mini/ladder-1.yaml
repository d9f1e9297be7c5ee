# Level 1 of the curriculum, trained without labels from the model of level 0. See mini/ladder-0 for the setup.
extends: mini/ladder-0
run: {dir: runs/mini/ladder-1}
model: {path: runs/mini/ladder-0/model}
data: {train: [{path: runs/miniatures/ladder/level-1/train.parquet}]}
voting: {labels: vote}
