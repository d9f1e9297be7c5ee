# Settings shared by the mathematics runs of arXiv:2505.21444. First run:
#   quorum data prepare dapo math12k aime_1983_2023 aime24 aime25 amc23 math500
# The macro average of this evaluation is the mean over the three test sets that the paper plots. As in the authors'
# code, a completion that is truncated after its answer still votes, and the first answer wins a tie. Unlike their
# scripts, this preset has no entropy bonus. They keep a default of 0.001, which their appendix finds to speed up
# collapse (see ablation-entropy-0.001).
extends: srt
run: {dir: runs/paper/base}
data:
  train:
    - path: prepared/dapo.parquet
voting: {extractor: boxed, truncated: vote, elect: {tie: first}}
evaluation:
  data:
    - path: prepared/aime24.parquet
    - path: prepared/aime25.parquet
    - path: prepared/amc23.parquet
  every_steps: 100
  on_warning: true
  completions_per_prompt: 32
  temperature: 1.0
