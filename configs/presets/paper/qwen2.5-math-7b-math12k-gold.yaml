# The same as qwen2.5-math-7b-math12k, but trained on ground-truth labels.
extends: paper/qwen2.5-math-7b-math12k
run: {dir: runs/paper/qwen2.5-math-7b-math12k-gold}
voting: {labels: {name: ground_truth}}
