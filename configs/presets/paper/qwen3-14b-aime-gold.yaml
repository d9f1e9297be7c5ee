# The same as qwen3-14b-aime, but trained on ground-truth labels.
extends: paper/qwen3-14b-aime
run: {dir: runs/paper/qwen3-14b-aime-gold}
voting: {labels: {name: ground_truth}}
