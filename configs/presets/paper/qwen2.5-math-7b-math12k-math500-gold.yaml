# The same as qwen2.5-math-7b-math12k-math500, but trained on ground-truth labels.
extends: paper/qwen2.5-math-7b-math12k-math500
run: {dir: runs/paper/qwen2.5-math-7b-math12k-math500-gold}
voting: {labels: {name: ground_truth}}
