# Self-training on DAPO, all 17,398 prompts. In the paper, accuracy rises and then collapses (v1 Fig. 2 and 3).
extends: paper/base
run: {dir: runs/paper/qwen2.5-math-7b-dapo, num_steps: 1000}
