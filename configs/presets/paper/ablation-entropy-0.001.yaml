# An entropy bonus (v2 Fig. 18 to 22) speeds up collapse. 0.001 is the official code's default.
extends: paper/qwen2.5-math-7b-dapo
run: {dir: runs/paper/ablation-entropy-0.001}
learner: {entropy_coefficient: 0.001}
