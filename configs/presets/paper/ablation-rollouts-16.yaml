# Fewer completions per prompt (v2 Fig. 18 to 22): smaller groups collapse later.
# This value was chosen for Quorum and has not been checked against the paper's grid.
extends: paper/qwen2.5-math-7b-dapo
run: {dir: runs/paper/ablation-rollouts-16}
rollout: {completions_per_prompt: 16}
