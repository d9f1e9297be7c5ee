# A model with 0.5 M parameters that counts digits unreliably improves without labels, using
# two samplers and two ZeRO-2 ranks. On rows with high counts, even its majority vote is wrong at first. The model and
# prompts were created with:
#   python -m quorum.data.prepare.miniatures count data/demo/counting --noise 0.2
extends: demo
run: {dir: runs/counting, num_steps: 26}
model: {path: data/demo/counting/base}
data: {train: [{path: data/demo/counting/train.parquet}]}
rollout: {max_completion_tokens: 16}
evaluation: {data: [{path: data/demo/counting/test.parquet}]}
