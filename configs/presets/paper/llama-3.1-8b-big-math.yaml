# Llama-3.1-8B-Instruct on Big-Math of medium difficulty, learning rate 1e-7, greedy evaluation (v2 Fig. 3, 4 and 33).
# Greedy decoding gives one completion, so maj@32 is not measured.
extends: paper/eval-math500
run: {dir: runs/paper/llama-3.1-8b-big-math, num_steps: 2000}
model: {path: meta-llama/Llama-3.1-8B-Instruct}
data:
  train:
    - path: prepared/big_math_filtered.parquet
learner: {learning_rate: 1e-7}
evaluation: {temperature: 0.0}
