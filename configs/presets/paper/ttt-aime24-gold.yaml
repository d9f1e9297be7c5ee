# The same as ttt-aime24, but trained on the ground-truth answers of the test set (v1 Fig. 5).
extends: paper/ttt-aime24
run: {dir: runs/paper/ttt-aime24-gold}
voting: {labels: {name: ground_truth}}
