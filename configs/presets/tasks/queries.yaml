# SmolLM2-360M-Instruct writes SQL queries for one table. Queries agree if they return the same rows on two databases.
extends: replication
run: {dir: runs/queries, num_steps: 4}
model: {path: HuggingFaceTB/SmolLM2-360M-Instruct}
data: {train: [{path: runs/tasks/queries/train.jsonl}], max_prompt_tokens: 128}
rollout: {prompts_per_step: 8, completions_per_prompt: 8, max_completion_tokens: 32}
voting:
  extractor: sql
  equivalence: {name: sql, options: {directory: runs/tasks/queries, databases: [staff-1.db, staff-2.db]}}
learner: {learning_rate: 1.0e-5}
evaluation: {data: [{path: runs/tasks/queries/test.jsonl, size: 100}], completions_per_prompt: 4}
sync: {verify_every: 0}
checkpoint: {every_steps: 0}
cluster: {kv_cache_gib: 1}
