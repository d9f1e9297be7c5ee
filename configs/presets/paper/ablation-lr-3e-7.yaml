# A lower learning rate (v2 Fig. 18 to 22): no collapse within the budget.
# This value was chosen for Quorum and has not been checked against the paper's grid.
extends: paper/qwen2.5-math-7b-dapo
run: {dir: runs/paper/ablation-lr-3e-7}
learner: {learning_rate: 3e-7}
