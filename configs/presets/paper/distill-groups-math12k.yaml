# Generates the base model's groups for offline training (v2 Table 1). Afterwards, for each METHOD of sft, dpo and scpo,
# run:
#   quorum distill runs/paper/distill-groups-math12k --method METHOD --out runs/paper/distill-math12k-METHOD
#       (for dpo and scpo, add --model runs/paper/distill-math12k-sft)
#   quorum eval runs/paper/distill-math12k-METHOD prepared/aime24.parquet evaluation.data.1.path=prepared/aime25.parquet \
#       evaluation.data.2.path=prepared/amc23.parquet --preset paper/base --n 32
# The paper reports the best of the learning rates 1e-5, 1e-6 and 1e-7. With a 7B model, sft needs a GPU with 141 GB,
# and dpo and scpo need more. They fit with a 3B model.
extends: paper/base
run: {dir: runs/paper/distill-groups-math12k, mode: rollout_only, num_steps: 100}
data:
  train:
    - path: prepared/math12k.parquet
# Batches are large because nothing is trained. The run covers every prompt once.
rollout: {prompts_per_step: 120}
checkpoint: {every_steps: 0}
