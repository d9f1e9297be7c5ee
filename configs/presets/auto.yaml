# The recommended start for your runs. It fits the settings to the model and the hardware, evaluates as it trains, stops
# at signs of a collapse and exports the best model. Put `extends: auto` at the top of your configuration file, or name
# the model and the prompts on the command line:
#   quorum train auto --model NAME --data prompts.csv
# Later releases may choose differently. To repeat a run, train from its config.yaml.
run: {dir: runs/auto, auto: true}
rollout:
  dispatch: {split_groups: spread}
learner:
  max_update_kl: 0.01
  dither: true
  skip: {zero_gradient: true, min_sample: 1}
