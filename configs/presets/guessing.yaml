# The preset of `make demo`. A model with 0.75 M parameters usually guesses the sum of five numbers, and only sometimes
# works it out. Guesses scatter and worked solutions agree, so the vote teaches the model to stop guessing. The model was
# built to leave this room, with:
#   python -m quorum.data.prepare.guessing data/demo/guessing
extends: demo
run: {dir: runs/guessing, num_steps: 16}
model: {path: data/demo/guessing}
rollout: {prompts_per_step: 32}
evaluation: {completions_per_prompt: 8}
