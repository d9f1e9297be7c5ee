# Like gsm8k, with twice the group size, more steps, a decaying learning rate and the other 1,069 test problems. It is
# meant for a GPU, and has no published result.
extends: gsm8k
run: {dir: runs/gsm8k-rematch, num_steps: 56}
rollout: {completions_per_prompt: 16}
learner: {schedule: linear, decay_updates: 56}
evaluation: {max_prompts: 0, skip_prompts: 250}
