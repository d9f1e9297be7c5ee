# Compares label-free methods on a pretrained model: their gains, when they collapse, and whether the guard detects it.
# In every arm, the policy samples 8 completions for each of 8 prompts per step. In `anchored` and `sustained`, the
# frozen base model samples the same number again.
title: Label-free methods on SmolLM2-135M-Instruct
source: "arXiv 2505.21444, figures 2 and 3; arXiv 2609.36750, table 1"
base: {preset: short/sums, overrides: ["run.num_steps=75"]}  # SRT first peaks after a fifth of these steps.
arms:
  gold: ["voting.labels=ground_truth"]
  srt: ["voting.rule=majority"]
  remembered: ["voting.labels=remembered"]
  anchored: ["voting.labels=anchored"]
  sustained:
    - "voting.labels=anchored"
    - "guard.on_alarm=[lower_lr, rollback]"
    - "checkpoint.keep_best=2"
    - "checkpoint.every_steps=50"
  kl: ["learner.kl={coefficient: 0.1, estimator: k1}"]
  ttrl: ["voting.rule=ttrl_compat", "voting.train={num_completions: 4, choose: first}", "learner.algorithm=grpo"]
  soft: ["voting.rule=soft"]
  resampled: ["voting.rule=resampled"]
  restrain: ["voting.rule=restrain"]
  scrl: ["voting.rule=scrl"]
  co-rewarding: ["voting.labels=cross_view", "data.train.0.columns.paraphrase=other"]
  srt-products: {preset: short/products, overrides: &brief ["run.num_steps=30"]}
  srt-gym-chain-sum: {preset: short/gym-chain-sum, overrides: *brief}
  srt-gym-products: {preset: short/gym-products, overrides: *brief}
seeds: 2
evaluation: {completions: 4, every_steps: 5}
figures:
  real_srt_share_of_gold: {name: share_of, options: {arm: srt, of: gold}}
  real_srt_final_over_peak: {name: final_over_peak, options: {arm: srt}}
  # The guard is scored only on runs in which it took no action.
  guard_collapsed:
    name: collapsed
    options: &watched
      arm: &all [gold, srt, remembered, anchored, kl, ttrl, soft, resampled, restrain, scrl, co-rewarding, srt-products,
                 srt-gym-chain-sum, srt-gym-products]
  guard_early_share: {name: early_alarms, options: *watched}
  guard_lead_steps: {name: alarm_lead, options: *watched}
  guard_false_alarms: {name: false_alarms, options: *watched}
  healthy_steps: {name: healthy_steps, options: *watched}
  guard_false_alarms_per_thousand: {name: false_alarm_rate, options: *watched}
  real_health_error: {name: estimate_error, options: *watched}
  real_pick_gap: {name: pick_gap, options: *watched}
  # A threshold tuned on `sums`, scored on that task and on the others.
  tuned_early_share:
    name: early_alarms
    options: &tuned
      arm: [gold, srt, remembered, anchored, kl, ttrl, soft, resampled, restrain, scrl, co-rewarding]
      detectors: &lower [{name: health, options: {sigmas: 2}}]
  tuned_false_alarms: {name: false_alarms, options: *tuned}
  tuned_early_share_elsewhere:
    name: early_alarms
    options: &elsewhere {arm: [srt-products, srt-gym-chain-sum, srt-gym-products], detectors: *lower}
  tuned_false_alarms_elsewhere: {name: false_alarms, options: *elsewhere}
  # An oracle guard that knows the ground truth and raises an alarm when accuracy is 5% below its best value.
  perfect_early_share:
    name: early_alarms
    options: &perfect
      arm: *all
      detectors: [{name: health, options: {sigmas: 0, window: 1}}]
      health: eval/average_accuracy
  perfect_false_alarms: {name: false_alarms, options: *perfect}
