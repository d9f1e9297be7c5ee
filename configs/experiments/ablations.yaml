# Tests what speeds up or delays collapse, using the SRT paper's ablations and some additional rewards. The task is a
# toy task, and the learning rate is deliberately too high. Each arm changes one setting. The arms `offline` and `easy`
# need labels from the base model, created once with:
#   quorum label runs/miniatures/pairs/base runs/miniatures/pairs/train.parquet --preset mini/pairs --n 16 --out runs/labels/pairs
#   quorum data subset runs/miniatures/pairs/train.parquet --by agreement --table runs/labels/pairs/labels.parquet --easiest 1/3 \
#     --out runs/miniatures/pairs/easy.parquet
title: What hastens the collapse, and what delays it
source: "arXiv 2505.21444v2, figures 8, 18 to 22 and 31; v1, figures 6 to 8"
base:
  preset: mini/pairs
  overrides: ["run.num_steps=60", "learner.learning_rate=3e-4"]
arms:
  plain: []
  grpo: ["learner.algorithm=grpo"]
  half-rate: ["learner.learning_rate=1.5e-4"]
  kl: ["learner.kl={coefficient: 0.1, measure: true, estimator: k3}"]  # KL in the reward, as in the SRT scripts
  kl-k1: ["learner.kl={coefficient: 0.1, measure: true}"]  # k1, which has the KL's gradient in the reward
  kl-loss: ["learner.kl={coefficient: 0.1, measure: true, place: loss}"]
  entropy-bonus: ["learner.entropy_coefficient=0.01"]
  few-completions: ["rollout.completions_per_prompt=4"]
  soft: ["voting.rule=soft"]
  online-curriculum: ["voting.elect.min_agreement=0.6", "voting.batch.max_rounds=8"]
  easy: ["data.train=[{path: runs/miniatures/pairs/easy.parquet}]"]
  offline: ["voting.labels={name: table, options: {path: runs/labels/pairs/labels.parquet, missing: drop}}"]
  early-stop: ["guard.on_alarm=[stop]"]
  format-only: ["voting.rule=format_only"]
  # Late in the run no two answers agree, so no label is selected and those steps train nothing.
  inverted: ["voting.rule=inverted", "voting.batch.unlabeled=zero_reward"]
seeds: 3
evaluation:
  every_steps: 6
figures:
  grpo_lasts: {name: times_as_long, options: {arm: grpo, than: plain}}
  half_rate_lasts: {name: times_as_long, options: {arm: half-rate, than: plain}}
  kl_lasts: {name: times_as_long, options: {arm: kl, than: plain}}
  kl_k1_lasts: {name: times_as_long, options: {arm: kl-k1, than: plain}}
  kl_loss_lasts: {name: times_as_long, options: {arm: kl-loss, than: plain}}
  entropy_bonus_lasts: {name: times_as_long, options: {arm: entropy-bonus, than: plain}}
  few_completions_lasts: {name: times_as_long, options: {arm: few-completions, than: plain}}
  soft_lasts: {name: times_as_long, options: {arm: soft, than: plain}}
  online_curriculum_lasts: {name: times_as_long, options: {arm: online-curriculum, than: plain}}
  easy_lasts: {name: times_as_long, options: {arm: easy, than: plain}}
  offline_lasts: {name: times_as_long, options: {arm: offline, than: plain}}
  early_stop_kept: {name: final_over_peak, options: {arm: early-stop}}
  format_only_gain: {name: gain, options: {arm: format-only}}
  inverted_gain: {name: gain, options: {arm: inverted}}
