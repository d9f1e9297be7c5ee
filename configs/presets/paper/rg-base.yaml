# Settings shared by the Reasoning Gym runs of the paper's v2: Qwen3-4B-Base, GRPO with the KL in the loss, and exact
# match on the boxed answer. The tasks' scorers are not used, because they give partial credit or know the answer. The
# paper states neither the prompts per step nor the evaluation temperature, so these follow its other runs. The data
# sets are generated with Quorum's seeds.
extends: paper/base
run: {dir: runs/paper/rg-base, num_steps: 200}
model: {path: Qwen/Qwen3-4B-Base}
data:
  train:
    - path: prepared/rg_bitwise_2.parquet
voting:
  extractor:
    name: regex
    # Extracts the last box and unwraps a \text{} around its whole content, so that a sentence is never cut in part.
    options: {pattern: '\\boxed\{\s*(?:\\(?:text|textbf|mathrm|mathtt|texttt)\{(?=[^{}]*\}\s*\}))?([^{}]*)\}'}
  equivalence: {name: exact, options: {ignore_case: true}}
learner:
  algorithm: grpo
  kl: {coefficient: 0.0001, place: loss}
evaluation:
  data:
    - path: prepared/rg_bitwise_2_eval.parquet
  every_steps: 25
  completions_per_prompt: 16
