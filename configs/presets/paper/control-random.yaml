# Spurious-reward control (arXiv:2506.10947): gives random rewards. Early gains of Qwen2.5-Math that this reward also
# produces are no evidence of good labels.
extends: paper/qwen2.5-math-7b-math12k-math500
run: {dir: runs/paper/control-random}
voting: {rule: random}
