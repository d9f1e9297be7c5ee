# The preset of `quorum eval MODEL DATA`, which runs without a learner. The command supplies the model, data and
# directory.
run:
  dir: runs/eval
model:
  path: model
data:
  train:
    - path: prompts.jsonl
evaluation:
  data:
    - path: prompts.jsonl
