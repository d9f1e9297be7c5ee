# SRT with adaptive sampling. A prompt first gets 6 of its 32 completions, and the rest only if those 6 disagree. A
# prompt is skipped once 64 of its completions have agreed in a row. A random quarter of the prompts always gets all 32,
# and loss weights keep the gradient unbiased but make it noisier. This preset has not been run at this scale. On GPUs,
# its steps can be slower than those of srt (see docs/how-to/tune-throughput.md).
extends: srt
run: {dir: runs/adaptive}
rollout:
  adaptive: {first_wave: 6, full_share: 0.25, skip_after: 64}
