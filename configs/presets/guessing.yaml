# The preset of `make demo`. A model with 0.75 M parameters usually guesses the sum of five numbers, and only sometimes
# works it out. Guesses scatter and worked solutions agree, so the vote teaches the model to stop guessing. The model was
# built to leave this room, with:
#   python -m quorum.data.prepare.guessing data/demo/guessing
run: {dir: runs/guessing, num_steps: 16}
model: {path: data/demo/guessing}
data:
  train:
    # basic_arithmetic generates entry i from seed + i. With these two seeds, no held-out prompt is a training prompt.
    - path: reasoning_gym:basic_arithmetic
      size: 2048
      seed: 710000
      task_options: &task
        min_terms: 5
        max_terms: 5
        min_digits: 1
        max_digits: 1
        operators: ["+"]
        allow_parentheses: false
        allow_negation: false
  max_prompt_tokens: 24
# At this model size, float32 is as fast as bfloat16 on recent CPUs and much faster on CPUs without native bfloat16.
rollout: {num_samplers: 2, prompts_per_step: 32, completions_per_prompt: 16, max_completion_tokens: 24, dtype: float32}
voting: {extractor: boxed}
# A toy model needs a higher rate than a pretrained one.
learner: {num_ranks: 2, learning_rate: 1.0e-4, warmup_steps: 5, precision: float32}
evaluation:
  data: [{path: "reasoning_gym:basic_arithmetic", size: 400, seed: 1000000, task_options: *task}]
# On GPUs, two samplers and two ranks would need four of them. More threads would slow down a model this small.
cluster: {device: cpu, cpus_per_sampler: 1, cpus_per_rank: 1, kv_cache_gib: 0.5}
