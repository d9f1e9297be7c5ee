# Fewer completions per prompt (v2 Fig. 18 to 22): smaller groups collapse later. The paper also uses 4.
extends: paper/qwen2.5-math-7b-dapo
run: {dir: runs/paper/ablation-rollouts-4}
rollout: {completions_per_prompt: 4}
