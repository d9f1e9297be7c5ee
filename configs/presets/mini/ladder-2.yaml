# Level 2 of the curriculum, trained without labels from the model of level 1. See mini/ladder-0 for the setup.
extends: mini/ladder-0
run: {dir: runs/mini/ladder-2}
model: {path: runs/mini/ladder-1/model}
data: {train: [{path: runs/miniatures/ladder/level-2/train.parquet}]}
voting: {labels: vote}
