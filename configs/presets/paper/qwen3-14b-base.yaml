# Settings shared by the Qwen3-14B-Base runs. They match those of Qwen2.5-Math-7B, with evaluation on MATH-500.
extends: paper/eval-math500
run: {dir: runs/paper/qwen3-14b-base}
model: {path: Qwen/Qwen3-14B-Base}
learner: {max_tokens_per_micro_batch: 8192}
