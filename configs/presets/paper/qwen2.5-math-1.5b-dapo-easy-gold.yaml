# The same as qwen2.5-math-1.5b-dapo-easy, but trained on ground-truth labels.
extends: paper/qwen2.5-math-1.5b-dapo-easy
run: {dir: runs/paper/qwen2.5-math-1.5b-dapo-easy-gold}
voting: {labels: {name: ground_truth}}
