# Qwen3-14B-Base on DAPO. In the paper, it has collapsed after 400 steps (v1 Fig. 13, v2 Fig. 3, 4 and 6).
extends: paper/qwen3-14b-base
run: {dir: runs/paper/qwen3-14b-dapo, num_steps: 500}
