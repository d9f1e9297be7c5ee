# The same as qwen2.5-math-7b-dapo, but trained on ground-truth labels.
extends: paper/base
run: {dir: runs/paper/qwen2.5-math-7b-dapo-gold, num_steps: 1100}
voting: {labels: {name: ground_truth}}
