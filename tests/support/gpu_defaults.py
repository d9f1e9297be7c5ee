"""Gives ranks and samplers on a CPU the code that they run on a GPU by default. Add `OVERRIDES` to a run's settings.

Ranks get compiled layers, the fused output layer, variable-length attention, several gradient buckets with overlapped
communication, and the single rank's shortcut. Samplers get multi-step decoding. torch traces and differentiates the
compiled code as on a GPU, but generates no kernels.
"""

OVERRIDES = (
    "run.plugins=[tests.support.learner.gpu_rank_plugin]",
    "rollout.dtype=bfloat16",
    "rollout.engine.options.async_scheduling=true",
    "learner.precision=bfloat16",
    "learner.zero_stage=2",
    "learner.gradient_checkpointing=false",
)
