# An entropy bonus (v2 Fig. 18 to 22) speeds up collapse.
# This value was chosen for Quorum and has not been checked against the paper's grid.
extends: paper/qwen2.5-math-7b-dapo
run: {dir: runs/paper/ablation-entropy-0.01}
learner: {entropy_coefficient: 0.01}
