# The small updates of `auto` with fixed settings. The run does not stop on a collapse, and exports its last weights. Put
# `extends: stable` at the top of your configuration file, or name the model and the prompts on the command line:
#   quorum train stable --model NAME --data prompts.csv
# LoRA needs a higher rate. Try learner.learning_rate=5e-5.
run: {dir: runs/stable}
rollout:
  # Every sampler gets work, even if a step has fewer prompts than there are samplers.
  dispatch: {split_groups: spread}
learner:
  learning_rate: 2.0e-6
  # The learner lowers the rate if a model changes faster than this.
  max_update_kl: 0.01
  # Without dithering, updates this small do not survive rounding to bfloat16.
  dither: true
  skip: {zero_gradient: true}
