# The same as qwen2.5-math-7b-dapo-easy-pass-rate, but trained on ground-truth labels.
extends: paper/qwen2.5-math-7b-dapo-easy-pass-rate
run: {dir: runs/paper/qwen2.5-math-7b-dapo-easy-pass-rate-gold}
voting: {labels: {name: ground_truth}}
