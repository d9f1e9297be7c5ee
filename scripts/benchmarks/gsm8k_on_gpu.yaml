# Compares the vote with two controls on a GPU, with Quorum's defaults and all 1,319 test problems of GSM8K.
# The measure is the last model's sampled and greedy accuracy. Train four runs, and then compare pairs:
#   quorum train FILE run.dir=runs/vote-0
#   quorum train FILE run.dir=runs/vote-1 run.seed=1
#   quorum train FILE run.dir=runs/format-only voting.rule=format_only run.max_empty_steps=1000
#   quorum train FILE run.dir=runs/ground-truth voting.labels=ground_truth
#   quorum report runs/format-only runs/vote-0
run: {num_steps: 25}
model: {path: ibm-granite/granite-4.0-350m}
data: {train: [{path: "openai/gsm8k:main"}]}
rollout: {prompts_per_step: 64, completions_per_prompt: 16, max_completion_tokens: 512}
learner: {updates_per_step: 4}
evaluation: {data: [{path: "openai/gsm8k:main", split: test}], max_prompts: 0, every_steps: 12, completions_per_prompt: 4}
checkpoint: {export: last, every_steps: 0}
guard: {on_alarm: []}
