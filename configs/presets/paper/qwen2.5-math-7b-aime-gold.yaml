# The same as qwen2.5-math-7b-aime, but trained on ground-truth labels.
extends: paper/qwen2.5-math-7b-aime
run: {dir: runs/paper/qwen2.5-math-7b-aime-gold}
voting: {labels: {name: ground_truth}}
