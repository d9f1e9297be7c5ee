# Self-training on the easiest third of DAPO, ranked by the agreement of the trained model's base,
# Qwen2.5-Math-1.5B (v2 Fig. 30). Create the subset first:
#   quorum label Qwen/Qwen2.5-Math-1.5B prepared/dapo.parquet --preset paper/base --out runs/labels/dapo-1.5b
#   quorum data subset prepared/dapo.parquet --by agreement --table runs/labels/dapo-1.5b/labels.parquet --easiest 1/3 --out prepared/dapo_easy_1.5b.parquet
extends: paper/base
run: {dir: runs/paper/qwen2.5-math-1.5b-dapo-easy, num_steps: 1000}
model: {path: Qwen/Qwen2.5-Math-1.5B}
data:
  train:
    - path: prepared/dapo_easy_1.5b.parquet
