# deepseek-math-7b-math12k with longer training. In the paper, it collapses between 900 and 1,000 steps (v2 Fig. 6).
extends: paper/deepseek-math-7b-math12k
run: {dir: runs/paper/deepseek-math-7b-math12k-extended, num_steps: 1000}
