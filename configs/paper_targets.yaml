# Target results of each preset, for `quorum experiment --check RUN --preset PRESET`. A preset without a target has a
# text that gives the reason. A target has these fields:
#   about              The paper's number. It is compared within `tolerance`, unless the target sets its own tolerance.
#                      The tolerance is Quorum's choice. It allows for another seed and for sets of 30 to 500 prompts.
#   at_least, at_most  Bounds, which are compared without a tolerance.
#   steps              The first and last step (inclusive) of the evaluations to check.
#   of                 Which of those evaluations must meet the target: all, any, the last, or their maximum.
#   from               The source: a figure of arXiv:2505.21444 (v1 or v2; digitised, read by eye or second-hand) or a
#                      table of arXiv:2504.16084. "Regression targets" marks bounds derived from those sources.
tolerance: 0.03
presets:
  paper/ablation-entropy-0.001:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [800, 1000], of: all, at_most: 0.05, from: 'v2 Fig. 18-22 (hastened), bound of Regression targets'}
  paper/ablation-entropy-0.01:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [800, 1000], of: all, at_most: 0.05, from: 'v2 Fig. 18-22 (hastened), bound of Regression targets'}
  paper/ablation-grpo:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [800, 1000], of: all, at_most: 0.05, from: 'v2 Fig. 8 (as RLOO), bound of Regression targets'}
  paper/ablation-kl-0.0: "none: the paper's values stand in figures that were not read; the text says nothing of a lower coefficient"
  paper/ablation-kl-0.01:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [800, 1000], of: all, at_most: 0.05, from: 'v2 Fig. 18-22 (no delay), bound of Regression targets'}
  paper/ablation-kl-0.1:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [800, 1000], of: all, at_most: 0.05, from: 'v2 Fig. 18-22 (no delay), bound of Regression targets'}
  paper/ablation-lr-1e-7: "none: the paper's values stand in figures that were not read; the text says that AIME still degrades, not by how much"
  paper/ablation-lr-3e-7: "none: the paper's values stand in figures that were not read; the text says that AIME still degrades, not by how much"
  paper/ablation-rollouts-16: "none: the paper's values stand in figures that were not read; the text says later, not when"
  paper/ablation-rollouts-4: "none: the paper's values stand in figures that were not read; the text says later, not when"
  paper/ablation-rollouts-8: "none: the paper's values stand in figures that were not read; the text says later, not when"
  paper/base: "none: what others extend"
  paper/control-format-only: "none: 2506.10947 gives gains of its own set-up, not of this one"
  paper/control-inverted: "none: 2506.10947 gives gains of its own set-up, not of this one"
  paper/control-random: "none: 2506.10947 gives gains of its own set-up, not of this one"
  paper/deepseek-math-7b-math12k:
    - {metric: eval/average_accuracy, sets: [math500], steps: [0, 0], of: last, about: 0.43, from: v2 Fig. 3}
    - {metric: eval/average_accuracy, sets: [math500], steps: [500, 500], of: last, about: 0.464, from: v2 Fig. 3}
    - {metric: eval/majority_accuracy, sets: [math500], steps: [500, 500], of: last, about: 0.588, from: v2 Fig. 4}
  paper/deepseek-math-7b-math12k-extended:
    - {metric: eval/average_accuracy, sets: [math500], steps: [1000, 1000], of: last, about: 0.02, from: v2 Fig. 6}
  paper/deepseek-math-7b-math12k-gold:
    - {metric: eval/average_accuracy, sets: [math500], steps: [500, 500], of: last, about: 0.475, from: v2 Fig. 3}
    - {metric: eval/majority_accuracy, sets: [math500], steps: [500, 500], of: last, about: 0.606, from: v2 Fig. 4}
  paper/distill-groups-dapo:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [0, 0], of: last, variant: base, about: 0.15, from: v2 Table 1}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [0, 0], of: last, variant: sft, about: 0.18, from: v2 Table 1}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [0, 0], of: last, variant: dpo, about: 0.21, from: v2 Table 1}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [0, 0], of: last, variant: scpo, about: 0.2, from: v2 Table 1}
  paper/distill-groups-math12k:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [0, 0], of: last, variant: base, about: 0.15, from: v2 Table 1}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [0, 0], of: last, variant: sft, about: 0.18, from: v2 Table 1}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [0, 0], of: last, variant: dpo, about: 0.23, from: v2 Table 1}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [0, 0], of: last, variant: scpo, about: 0.2, from: v2 Table 1}
  paper/eval-math500: "none: what others extend"
  paper/llama-3.1-8b-big-math:
    - {metric: eval/average_accuracy, sets: [math500], steps: [0, 0], of: last, about: 0.526, from: v2 Fig. 3}
    - {metric: eval/average_accuracy, sets: [math500], steps: [2000, 2000], of: last, about: 0.584, from: v2 Fig. 3}
  paper/llama-3.1-8b-big-math-gold:
    - {metric: eval/average_accuracy, sets: [math500], steps: [2000, 2000], of: last, about: 0.589, from: v2 Fig. 3}
  paper/llama-3.1-8b-big-math-lr-3e-7:
    - {metric: eval/average_accuracy, sets: [math500], steps: [1800, 2000], of: all, about: 0.16, from: v2 Fig. 6}
  paper/online-curriculum: "none: the figure was read as no collapse, without numbers"
  paper/qwen2.5-math-1.5b-dapo-easy: "none: the figure was read as no collapse over three passes, equal to ground truth, without numbers"
  paper/qwen2.5-math-1.5b-dapo-easy-gold: "none: the figure was read without numbers"
  paper/qwen2.5-math-7b-aime:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [500, 500], of: last, about: 0.307, from: v1 Fig. 2}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [100, 500], of: max, about: 0.32, from: v1 Fig. 2}
  paper/qwen2.5-math-7b-aime-gold:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [500, 500], of: last, about: 0.273, from: v1 Fig. 2}
  paper/qwen2.5-math-7b-dapo:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [0, 0], of: last, about: 0.15, from: Regression targets}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [100, 200], of: any, at_least: 0.3, from: Regression targets}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [200, 300], of: any, about: 0.314, from: v1 Fig. 2}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [800, 1000], of: all, at_most: 0.05, from: Regression targets}
  paper/qwen2.5-math-7b-dapo-early-stop:
    - {metric: eval/average_accuracy, sets: [dapo], steps: [250, 350], of: any, about: 0.424, from: v1 Fig. 6}
  paper/qwen2.5-math-7b-dapo-easy-frequency:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [1000, 1000], of: last, about: 0.297, from: v1 Fig. 8}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [400, 400], of: last, about: 0.344, from: v1 Fig. 8}
  paper/qwen2.5-math-7b-dapo-easy-frequency-gold:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [1000, 1000], of: last, about: 0.331, from: v1 Fig. 8}
  paper/qwen2.5-math-7b-dapo-easy-pass-rate:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [1000, 1000], of: last, at_least: 0.3, from: Regression targets}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [800, 800], of: last, about: 0.366, from: v1 Fig. 8}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [1000, 1000], of: last, about: 0.345, from: v1 Fig. 8}
  paper/qwen2.5-math-7b-dapo-easy-pass-rate-gold:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [1000, 1000], of: last, about: 0.347, from: v1 Fig. 8}
  paper/qwen2.5-math-7b-dapo-gold:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [1000, 1000], of: last, at_least: 0.35, from: Regression targets}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [1100, 1100], of: last, about: 0.381, from: v1 Fig. 2}
  paper/qwen2.5-math-7b-dapo-math500:
    - {metric: eval/average_accuracy, sets: [math500], steps: [800, 900], of: all, about: 0.03, from: v2 Fig. 6}
  paper/qwen2.5-math-7b-dapo-offline:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [1000, 1000], of: last, at_least: 0.29, from: Regression targets}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [700, 700], of: last, about: 0.317, from: v1 Fig. 7}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [1000, 1000], of: last, about: 0.303, from: v1 Fig. 7}
  paper/qwen2.5-math-7b-math12k:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [600, 800], of: all, at_least: 0.31, from: Regression targets}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [800, 800], of: last, about: 0.318, from: v1 Fig. 2}
  paper/qwen2.5-math-7b-math12k-gold:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [800, 800], of: last, about: 0.334, from: v1 Fig. 2}
  paper/qwen2.5-math-7b-math12k-math500:
    - {metric: eval/average_accuracy, sets: [math500], steps: [0, 0], of: last, about: 0.425, from: v2 Fig. 3}
    - {metric: eval/average_accuracy, sets: [math500], steps: [400, 400], of: last, about: 0.79, from: v2 Fig. 3}
    - {metric: eval/majority_accuracy, sets: [math500], steps: [400, 400], of: last, about: 0.876, from: v2 Fig. 4}
  paper/qwen2.5-math-7b-math12k-math500-gold:
    - {metric: eval/average_accuracy, sets: [math500], steps: [400, 400], of: last, about: 0.785, from: v2 Fig. 3}
    - {metric: eval/majority_accuracy, sets: [math500], steps: [400, 400], of: last, about: 0.864, from: v2 Fig. 4}
  paper/qwen2.5-math-7b-math12k-offline:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [600, 600], of: last, about: 0.322, from: v1 Fig. 7}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [700, 700], of: last, about: 0.299, from: v1 Fig. 7}
  paper/qwen3-14b-aime:
    - {metric: eval/average_accuracy, sets: [aime25], steps: [0, 0], of: last, about: 0.045, tolerance: 0.03, from: v1 Fig. 13-15}
    - {metric: eval/average_accuracy, sets: [aime25], steps: [500, 500], of: last, at_most: 0.03, from: 'v1 Fig. 13-15 (0.012)'}
  paper/qwen3-14b-aime-gold:
    - {metric: eval/average_accuracy, sets: [aime25], steps: [0, 0], of: last, about: 0.045, tolerance: 0.03, from: v1 Fig. 13-15}
    - {metric: eval/average_accuracy, sets: [aime25], steps: [500, 500], of: last, at_least: 0.05, from: 'v1 Fig. 13-15 (0.078)'}
  paper/qwen3-14b-base: "none: what others extend"
  paper/qwen3-14b-dapo:
    - {metric: eval/average_accuracy, sets: [math500], steps: [0, 0], of: last, about: 0.52, from: v2 Fig. 3}
    - {metric: eval/average_accuracy, sets: [math500], steps: [200, 200], of: last, about: 0.797, from: v1 Fig. 13-15}
    - {metric: eval/average_accuracy, sets: [math500], steps: [300, 300], of: last, about: 0.713, tolerance: 0.1, from: v1 Fig. 13-15}
    - {metric: eval/average_accuracy, sets: [math500], steps: [400, 500], of: all, about: 0.014, from: v1 Fig. 13-15}
  paper/qwen3-14b-dapo-easy-frequency:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [300, 300], of: last, about: 0.36, from: v1 Fig. 17}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [1000, 1000], of: last, about: 0.231, from: v1 Fig. 17}
  paper/qwen3-14b-dapo-easy-pass-rate:
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [400, 400], of: last, about: 0.366, from: v1 Fig. 17}
    - {metric: eval/average_accuracy, sets: [aime24, aime25, amc23], steps: [1000, 1000], of: last, about: 0.335, from: v1 Fig. 17}
  paper/qwen3-14b-dapo-gold:
    - {metric: eval/average_accuracy, sets: [math500], steps: [300, 300], of: last, about: 0.866, from: v2 Fig. 3}
    - {metric: eval/average_accuracy, sets: [math500], steps: [900, 900], of: last, about: 0.889, from: v1 Fig. 13-15}
  paper/qwen3-14b-math12k:
    - {metric: eval/average_accuracy, sets: [math500], steps: [700, 700], of: last, about: 0.805, from: v1 Fig. 13-15}
  paper/qwen3-14b-math12k-gold:
    - {metric: eval/average_accuracy, sets: [math500], steps: [100, 700], of: max, about: 0.864, from: v1 Fig. 13-15}
  paper/rg-base: "none: what others extend"
  paper/rg-bitwise-2-gold:
    - {metric: eval/average_accuracy, steps: [0, 950], of: max, about: 0.97, from: v2 Fig. 2}
  paper/rg-bitwise-3:
    - {metric: eval/average_accuracy, steps: [0, 0], of: last, about: 0.69, from: v2 Fig. 2}
    - {metric: eval/average_accuracy, steps: [200, 200], of: last, about: 0.84, from: v2 Fig. 2}
    - {metric: eval/majority_accuracy, steps: [200, 200], of: last, about: 0.86, from: v2 Fig. 2}
  paper/rg-bitwise-3-fixed:
    - {metric: eval/average_accuracy, steps: [200, 200], of: last, about: 0.775, from: v2 Fig. 2}
  paper/rg-bitwise-4-curriculum:
    - {metric: eval/average_accuracy, steps: [0, 0], of: last, about: 0.589, from: v2 Fig. 5}
    - {metric: eval/average_accuracy, steps: [200, 200], of: last, about: 0.636, from: v2 Fig. 5}
    - {metric: eval/majority_accuracy, steps: [200, 200], of: last, about: 0.67, from: v2 Fig. 5}
  paper/rg-family-4-gold:
    - {metric: eval/average_accuracy, steps: [0, 400], of: max, about: 0.99, from: v2 Fig. 2}
  paper/rg-family-5:
    - {metric: eval/average_accuracy, steps: [0, 0], of: last, about: 0.72, from: v2 Fig. 2}
    - {metric: eval/average_accuracy, steps: [200, 200], of: last, about: 0.795, from: v2 Fig. 2}
    - {metric: eval/majority_accuracy, steps: [200, 200], of: last, about: 0.8, from: v2 Fig. 2}
  paper/rg-family-5-fixed:
    - {metric: eval/average_accuracy, steps: [200, 200], of: last, about: 0.726, from: v2 Fig. 2}
  paper/rg-knights-2-gold:
    - {metric: eval/average_accuracy, steps: [0, 400], of: max, about: 0.99, from: v2 Fig. 2}
  paper/rg-knights-3-curriculum: "none: the figure's numbers are read at the last level alone"
  paper/rg-knights-5-curriculum: "none: the figure's numbers are read at the last level alone"
  paper/rg-knights-7:
    - {metric: eval/average_accuracy, steps: [0, 0], of: last, about: 0.49, from: v2 Fig. 2}
    - {metric: eval/average_accuracy, steps: [200, 200], of: last, about: 0.93, from: v2 Fig. 2}
    - {metric: eval/majority_accuracy, steps: [200, 200], of: last, about: 0.995, from: v2 Fig. 2}
  paper/rg-knights-7-curriculum: "none: the figure's numbers are read at the last level alone"
  paper/rg-knights-7-fixed:
    - {metric: eval/average_accuracy, steps: [200, 200], of: last, about: 0.82, from: v2 Fig. 2}
  paper/rg-knights-9-curriculum:
    - {metric: eval/average_accuracy, steps: [0, 0], of: last, about: 0.914, from: v2 Fig. 5}
    - {metric: eval/average_accuracy, steps: [200, 200], of: last, about: 0.963, from: v2 Fig. 5}
  paper/rg-knights-base: "none: what others extend"
  paper/ttrl-base: "none: what others extend"
  paper/ttrl-llama-3.1-8b-aime24:
    - {metric: eval/average_accuracy, sets: [aime24], steps: [0, 0], of: last, about: 0.046, tolerance: 0.07, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [aime24], steps: [240, 240], of: last, about: 0.1, tolerance: 0.07, from: TTRL Table 1}
  paper/ttrl-llama-3.1-8b-amc:
    - {metric: eval/average_accuracy, sets: [amc_aimo], steps: [0, 0], of: last, about: 0.233, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [amc_aimo], steps: [300, 300], of: last, about: 0.323, from: TTRL Table 1}
  paper/ttrl-llama-3.1-8b-math500:
    - {metric: eval/average_accuracy, sets: [math500], steps: [0, 0], of: last, about: 0.486, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [math500], steps: [150, 150], of: last, about: 0.637, from: TTRL Table 1}
  paper/ttrl-qwen2.5-32b-aime24:
    - {metric: eval/average_accuracy, sets: [aime24], steps: [0, 0], of: last, about: 0.079, tolerance: 0.07, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [aime24], steps: [240, 240], of: last, about: 0.24, tolerance: 0.07, from: TTRL Table 1}
  paper/ttrl-qwen2.5-32b-amc:
    - {metric: eval/average_accuracy, sets: [amc_aimo], steps: [0, 0], of: last, about: 0.326, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [amc_aimo], steps: [300, 300], of: last, about: 0.593, from: TTRL Table 1}
  paper/ttrl-qwen2.5-32b-math500:
    - {metric: eval/average_accuracy, sets: [math500], steps: [0, 0], of: last, about: 0.558, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [math500], steps: [150, 150], of: last, about: 0.832, from: TTRL Table 1}
  paper/ttrl-qwen2.5-math-1.5b-aime24:
    - {metric: eval/average_accuracy, sets: [aime24], steps: [0, 0], of: last, about: 0.077, tolerance: 0.07, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [aime24], steps: [240, 240], of: last, about: 0.158, tolerance: 0.07, from: TTRL Table 1}
  paper/ttrl-qwen2.5-math-1.5b-amc:
    - {metric: eval/average_accuracy, sets: [amc_aimo], steps: [0, 0], of: last, about: 0.286, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [amc_aimo], steps: [300, 300], of: last, about: 0.489, from: TTRL Table 1}
  paper/ttrl-qwen2.5-math-1.5b-math500:
    - {metric: eval/average_accuracy, sets: [math500], steps: [0, 0], of: last, about: 0.327, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [math500], steps: [150, 150], of: last, about: 0.73, from: TTRL Table 1}
  paper/ttrl-qwen2.5-math-7b-aime24:
    - {metric: eval/average_accuracy, sets: [aime24], steps: [0, 0], of: last, about: 0.129, tolerance: 0.07, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [aime24], steps: [240, 240], of: last, about: 0.402, tolerance: 0.07, from: TTRL Table 1}
  paper/ttrl-qwen2.5-math-7b-amc:
    - {metric: eval/average_accuracy, sets: [amc_aimo], steps: [0, 0], of: last, about: 0.356, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [amc_aimo], steps: [300, 300], of: last, about: 0.681, from: TTRL Table 1}
  paper/ttrl-qwen2.5-math-7b-gpqa:
    - {metric: eval/average_accuracy, sets: [gpqa], steps: [0, 0], of: last, about: 0.291, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [gpqa], steps: [240, 240], of: last, about: 0.277, from: TTRL Table 1}
  paper/ttrl-qwen2.5-math-7b-math500:
    - {metric: eval/average_accuracy, sets: [math500], steps: [0, 0], of: last, about: 0.467, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [math500], steps: [150, 150], of: last, about: 0.834, from: TTRL Table 1}
  paper/ttrl-qwen3-8b-aime24:
    - {metric: eval/average_accuracy, sets: [aime24], steps: [0, 0], of: last, about: 0.269, tolerance: 0.07, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [aime24], steps: [240, 240], of: last, about: 0.467, tolerance: 0.07, from: TTRL Table 1}
  paper/ttrl-qwen3-8b-amc:
    - {metric: eval/average_accuracy, sets: [amc_aimo], steps: [0, 0], of: last, about: 0.578, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [amc_aimo], steps: [300, 300], of: last, about: 0.691, from: TTRL Table 1}
  paper/ttrl-qwen3-8b-math500:
    - {metric: eval/average_accuracy, sets: [math500], steps: [0, 0], of: last, about: 0.823, from: TTRL Table 1}
    - {metric: eval/average_accuracy, sets: [math500], steps: [150, 150], of: last, about: 0.893, from: TTRL Table 1}
  paper/ttt-aime24:
    - {metric: eval/average_accuracy, sets: [aime24], steps: [0, 0], of: last, about: 0.106, from: v1 Fig. 5}
    - {metric: eval/average_accuracy, sets: [aime24], steps: [3000, 3000], of: last, about: 0.36, tolerance: 0.05, from: v1 Fig. 5}
    - {metric: eval/majority_accuracy, sets: [aime24], steps: [0, 0], of: last, about: 0.367, tolerance: 0.07, from: v1 Fig. 4}
  paper/ttt-aime24-gold:
    - {metric: eval/average_accuracy, sets: [aime24], steps: [1000, 3000], of: max, about: 0.9, tolerance: 0.07, from: v1 Fig. 5}
  paper/ttt-aime25:
    - {metric: eval/majority_accuracy, sets: [aime25], steps: [0, 0], of: last, about: 0.167, tolerance: 0.07, from: v1 Fig. 4}
    - {metric: eval/majority_accuracy, sets: [aime25], steps: [600, 600], of: last, about: 0.2, tolerance: 0.07, from: v1 Fig. 4}
  paper/ttt-amc23:
    - {metric: eval/majority_accuracy, sets: [amc23], steps: [0, 0], of: last, about: 0.65, tolerance: 0.05, from: v1 Fig. 4}
    - {metric: eval/majority_accuracy, sets: [amc23], steps: [600, 600], of: last, about: 0.725, tolerance: 0.05, from: v1 Fig. 4}
  paper/ttt-math500:
    - {metric: eval/majority_accuracy, sets: [math500], steps: [0, 0], of: last, about: 0.804, from: v1 Fig. 4}
    - {metric: eval/majority_accuracy, sets: [math500], steps: [600, 600], of: last, about: 0.874, from: v1 Fig. 4}
