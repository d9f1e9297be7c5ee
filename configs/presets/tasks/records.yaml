# SmolLM2-360M-Instruct extracts a person's name, age and city from a sentence as JSON.
extends: replication
run: {dir: runs/records, num_steps: 6}
model: {path: HuggingFaceTB/SmolLM2-360M-Instruct}
data: {train: [{path: runs/tasks/records/train.jsonl}], max_prompt_tokens: 128}
rollout: {prompts_per_step: 8, completions_per_prompt: 8, max_completion_tokens: 36}
voting:
  extractor:
    name: json
    options:
      json_schema:
        type: object
        properties: {name: {type: string}, age: {type: integer}, city: {type: string}}
        required: [name, age, city]
        additionalProperties: false
learner: {learning_rate: 5.0e-6}
evaluation: {data: [{path: runs/tasks/records/test.jsonl}], completions_per_prompt: 4}
sync: {verify_every: 0}
checkpoint: {every_steps: 0}
cluster: {kv_cache_gib: 1}
