# TTRL on the 83 AMC problems, which are also the test set: 30 passes (2504.16084, Table 1). Thinking is off, as in TTRL.
extends: paper/ttrl-base
run: {dir: runs/paper/ttrl-qwen3-8b-amc, num_steps: 300}
model: {path: Qwen/Qwen3-8B}
data:
  max_prompt_tokens: 1024
  prompt_suffix: "\nPlease reason step by step, and put your final answer within \\boxed{}. /no_think"
  train:
    - path: prepared/amc_aimo.parquet
rollout: {temperature: 0.6}
learner: {warmup_steps: 72, decay_updates: 2400}
evaluation:
  data:
    - path: prepared/amc_aimo.parquet
