# The same as qwen3-14b-math12k, but trained on ground-truth labels.
extends: paper/qwen3-14b-math12k
run: {dir: runs/paper/qwen3-14b-math12k-gold}
voting: {labels: {name: ground_truth}}
