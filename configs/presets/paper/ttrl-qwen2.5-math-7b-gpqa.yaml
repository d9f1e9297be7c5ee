# TTRL on gpqa, which is also the test set: 10 passes (2504.16084, Table 1). The number of passes is not stated for
# GPQA; 10 as for MATH-500.
extends: paper/ttrl-base
run: {dir: runs/paper/ttrl-qwen2.5-math-7b-gpqa, num_steps: 240}
model: {path: Qwen/Qwen2.5-Math-7B}
data:
  train:
    - path: prepared/gpqa.parquet
rollout: {temperature: 1.0}
voting:
  extractor: {name: choice, options: {letters: ABCD}}
  equivalence: exact
  rule: majority
evaluation:
  data:
    - path: prepared/gpqa.parquet
