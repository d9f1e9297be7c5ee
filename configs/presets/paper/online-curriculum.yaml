# Resamples prompts until 16 of them reach an agreement of 0.6 (v2 Fig. 31). The paper sees no collapse within its
# budget. It names no limit on resampling; this preset allows 16 rounds per step.
extends: paper/qwen2.5-math-7b-dapo
run: {dir: runs/paper/online-curriculum}
voting:
  elect: {min_agreement: 0.6}
  batch: {max_rounds: 16}
