# Another KL coefficient (v2 Fig. 18 to 22): a higher one neither delays nor prevents the collapse.
# This value was chosen for Quorum and has not been checked against the paper's grid.
extends: paper/qwen2.5-math-7b-dapo
run: {dir: runs/paper/ablation-kl-0.1}
learner:
  kl: {coefficient: 0.1, measure: true}
