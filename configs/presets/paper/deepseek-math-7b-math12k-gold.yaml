# The same as deepseek-math-7b-math12k, but trained on ground-truth labels.
extends: paper/deepseek-math-7b-math12k
run: {dir: runs/paper/deepseek-math-7b-math12k-gold}
voting: {labels: {name: ground_truth}}
