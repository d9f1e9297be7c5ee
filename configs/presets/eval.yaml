# The preset of `quorum eval MODEL DATA`, which runs without a learner. The command supplies the model, data and
# directory.
run:
  dir: runs/eval
model:
  path: model
data:
  train:
    - path: prompts.jsonl
  max_prompt_tokens: 1024
rollout:
  max_completion_tokens: 1024
voting:
  extractor: auto
  equivalence: math_verify
evaluation:
  data:
    - path: prompts.jsonl
