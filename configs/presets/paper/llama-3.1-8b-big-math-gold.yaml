# The same as llama-3.1-8b-big-math, but trained on ground-truth labels.
extends: paper/llama-3.1-8b-big-math
run: {dir: runs/paper/llama-3.1-8b-big-math-gold}
voting: {labels: {name: ground_truth}}
