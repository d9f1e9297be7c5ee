# The same as qwen3-14b-dapo, but trained on ground-truth labels.
extends: paper/qwen3-14b-dapo
run: {dir: runs/paper/qwen3-14b-dapo-gold, num_steps: 900}
voting: {labels: {name: ground_truth}}
