# What lasts? Arms of `methods` for five times the steps that SRT takes to its best there (10 and 20); up to step 30 they
# are the same runs, unless the guard goes back. Prompts are written once by:
#   python -m quorum.data.prepare.tables runs/tables
title: What lasts on SmolLM2-135M-Instruct
source: "arXiv 2505.21444, figure 3"
base: {preset: short/sums, overrides: ["run.num_steps=75"]}
arms:
  gold: ["voting.labels=ground_truth"]
  srt: ["voting.rule=majority"]
  sustained:
    - "voting.labels=anchored"
    - "guard.on_alarm=[lower_lr, rollback]"
    - "checkpoint={keep_best: 2, best_metric: eval/health}"
  kl: ["learner.kl={coefficient: 0.1, estimator: k1}"]
  co-rewarding: ["voting.labels=cross_view", "data.train.0.columns.paraphrase=other"]
  resampled: ["voting.rule=resampled"]
  anchored: ["voting.labels=anchored"]
  ttrl: ["voting.rule=ttrl_compat", "voting.train={num_completions: 4, choose: first}", "learner.algorithm=grpo"]
seeds: 2
evaluation: {completions: 4, every_steps: 5}
figures:
  lasting_ahead_of_srt: {name: ahead_of, options: {arm: sustained, of: srt}}
  lasting_collapsed: {name: collapsed, options: &watched {arm: [gold, srt, kl, co-rewarding, resampled]}}
  lasting_early_share: {name: early_alarms, options: *watched}
  lasting_lead_steps: {name: alarm_lead, options: *watched}
  lasting_false_alarms: {name: false_alarms, options: *watched}
  lasting_healthy_steps: {name: healthy_steps, options: *watched}
