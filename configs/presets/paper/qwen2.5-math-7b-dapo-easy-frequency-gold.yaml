# The same as qwen2.5-math-7b-dapo-easy-frequency, but trained on ground-truth labels.
extends: paper/qwen2.5-math-7b-dapo-easy-frequency
run: {dir: runs/paper/qwen2.5-math-7b-dapo-easy-frequency-gold}
voting: {labels: {name: ground_truth}}
