# TTRL on math500, which is also the test set: 10 passes (2504.16084, Table 1). Thinking is off, as in TTRL.
extends: paper/ttrl-base
run: {dir: runs/paper/ttrl-qwen3-8b-math500, num_steps: 150}
model: {path: Qwen/Qwen3-8B}
data:
  max_prompt_tokens: 1024
  prompt_suffix: "\nPlease reason step by step, and put your final answer within \\boxed{}. /no_think"
  train:
    - path: prepared/math500.parquet
rollout: {prompts_per_step: 32, temperature: 0.6}
learner: {updates_per_step: 32, warmup_steps: 144, decay_updates: 4800}
evaluation:
  data:
    - path: prepared/math500.parquet
