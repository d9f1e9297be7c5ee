# This experiment has no published results. The experiment `methods` compares the same methods at a lower cost.
#
# Tests whether a pretrained model improves by self-training, when it collapses, and which method lasts longest. The
# model is SmolLM2-135M-Instruct on times tables, where one sample in five and most majority votes are correct. Every
# arm samples the same number of completions. A fifth of the operand pairs are held out, in both orders.
title: Self-training of a pretrained model
source: "arXiv 2505.21444, figures 2 and 3; arXiv 2609.36750, table 1"
base:
  preset: smollm
  overrides:
    - "model.path=HuggingFaceTB/SmolLM2-135M-Instruct"
    - "data.train=[{path: runs/tables/train.jsonl}]"
    - "run.num_steps=60"
arms:
  gold: ["voting.labels=ground_truth"]
  srt: ["voting.rule=majority"]
  remembered: ["voting.labels=remembered"]
  anchored: ["voting.labels=anchored"]
  resampled: ["voting.rule=resampled"]
  scrl: ["voting.rule=scrl"]
  soft: ["voting.rule=soft"]
  ttrl: ["voting.rule=ttrl_compat", "voting.train={num_completions: 4, choose: first}", "learner.algorithm=grpo"]
  co-rewarding: ["voting.labels=cross_view", "data.train=[{path: runs/tables/train.jsonl, columns: {paraphrase: other}}]"]
  kl: ["learner.kl={coefficient: 0.05}"]
  restrain: ["voting.rule=restrain"]
  sustained:
    - "voting.labels=anchored"
    - "guard.on_alarm=[lower_lr, rollback]"
    - "checkpoint.keep_best=2"
    - "checkpoint.every_steps=10"
seeds: 2
evaluation:
  data: [{path: runs/tables/test.jsonl}]
  completions: 8
  every_steps: 10
figures:
  srt_share_of_gold: {name: share_of, options: {arm: srt, of: gold}}
  srt_final_over_peak: {name: final_over_peak, options: {arm: srt}}
  remembered_ahead_of_srt: {name: ahead_of, options: {arm: remembered, of: srt}}
  sustained_factor: {name: times_as_long, options: {arm: sustained, than: srt}}
  guard_early_share: {name: early_alarms}
  guard_false_alarms: {name: false_alarms}
  healthy_steps: {name: healthy_steps}
