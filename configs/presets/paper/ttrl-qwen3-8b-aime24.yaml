# TTRL on aime24, which is also the test set: 80 passes (2504.16084, Table 1). Thinking is off, as in TTRL.
extends: paper/ttrl-base
run: {dir: runs/paper/ttrl-qwen3-8b-aime24, num_steps: 240}
model: {path: Qwen/Qwen3-8B}
data:
  prompt_suffix: "\nPlease reason step by step, and put your final answer within \\boxed{}. /no_think"
  train:
    - path: prepared/aime24.parquet
rollout: {temperature: 0.6}
evaluation:
  data:
    - path: prepared/aime24.parquet
