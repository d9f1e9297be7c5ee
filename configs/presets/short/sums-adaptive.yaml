# The preset short/sums with adaptive sampling. A prompt first gets 2 of its 8 completions, and the rest only if those
# 2 disagree or if it is in the random quarter of the prompts that always gets all 8.
extends: short/sums
run: {dir: runs/short-sums-adaptive}
rollout:
  adaptive: {first_wave: 2, full_share: 0.25}
