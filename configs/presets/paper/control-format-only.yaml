# Spurious-reward control (arXiv:2506.10947): rewards any boxed answer. Early gains of Qwen2.5-Math that this reward
# also produces are no evidence of good labels.
extends: paper/qwen2.5-math-7b-math12k-math500
run: {dir: runs/paper/control-format-only}
voting: {rule: format_only}
