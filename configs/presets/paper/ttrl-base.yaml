# Settings that the TTRL runs (arXiv:2504.16084) add to the preset ttrl_compat. Evaluation runs every 20 steps with 16
# completions, temperature 0.6 and top-p 0.95. As in TTRL's loader, an epoch drops its last incomplete batch, so 30
# problems in batches of 8 take 3 steps. Models that are not specialized in mathematics are asked to box their answer.
extends: ttrl_compat
run: {dir: runs/paper/ttrl-base}
data:
  train:
    - path: prepared/aime24.parquet
evaluation:
  data:
    - path: prepared/aime24.parquet
  every_steps: 20
  completions_per_prompt: 16
  temperature: 0.6
  top_p: 0.95
