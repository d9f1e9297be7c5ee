# Like gsm8k, with twice the group size, more steps and a decaying learning rate. It evaluates on the 1,069 test problems
# that gsm8k does not use.
extends: gsm8k
run: {dir: runs/gsm8k-rematch, num_steps: 56}
rollout: {completions_per_prompt: 16}
learner: {schedule: linear, decay_updates: 56}
evaluation: {max_prompts: 0, skip_prompts: 250}
