# GRPO instead of RLOO, with the KL penalty in the loss (v2 Fig. 8). In the paper, it is slightly more accurate and
# collapses at about the same step.
extends: paper/qwen2.5-math-7b-dapo
run: {dir: runs/paper/ablation-grpo}
learner:
  algorithm: grpo
  kl: {place: loss}
