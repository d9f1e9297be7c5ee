"""Chooses the defaults that follow from the hardware alone."""

from __future__ import annotations

from quorum.configs.choices import choices_of
from quorum.configs.sections import changed
from quorum.utils.terminal import counted

from ...cluster.resources import started_teacher
from ...planning.capacity import supported_dtypes
from ...planning.layout import COUNT_SETTINGS, LAYOUT_SETTINGS, usual_layout
from .draft import Draft

_TYPES = ("rollout.dtype", "learner.precision")
_CORES = ("cluster.cpus_per_sampler", "cluster.cpus_per_rank")
SMALL_BATCH = {"rollout.prompts_per_step": 8, "rollout.completions_per_prompt": 8}
HARDWARE_SETTINGS = (*_TYPES, *_CORES, *SMALL_BATCH, *LAYOUT_SETTINGS, *COUNT_SETTINGS)
"""The settings that follow from the hardware alone."""


def choose_gpu_layout(draft: Draft) -> None:
    """Choose the numbers of samplers and learner ranks, unless the user has set either number."""
    config = draft.config if draft.with_learner else changed(draft.config, {"run.mode": "rollout_only"})
    if draft.machine.device != "cuda" or not draft.are_unset(*COUNT_SETTINGS):
        return
    gpus = draft.machine.usable_gpus(config)
    colocate = None if draft.are_unset("cluster.colocate") else config.cluster.colocate
    draft.add(choices_of(usual_layout(config, gpus, colocate).settings, f"the run can use {counted(gpus, 'GPU')}"))


def choose_cpu_defaults(draft: Draft) -> None:
    """Choose the data types, the cores and a small step for a run on CPUs."""
    config, machine = draft.config, draft.machine
    if machine.device != "cpu":
        return
    if not machine.has_bfloat16:
        draft.add(choices_of(draft.unset(dict.fromkeys(_TYPES, "float32")), "the CPUs have no native bfloat16"))
    rollout, is_local = config.rollout, config.cluster.address == "local"
    if is_local and rollout.uses_vllm and not rollout.max_off_policy_steps:
        teacher = started_teacher(config)
        num_samplers = rollout.num_started + (teacher.num_samplers if teacher else 0)
        counts = num_samplers * rollout.tensor_parallel_size, config.learner.num_ranks
        cores = {name: max(1, machine.cores // count) for name, count in zip(_CORES, counts, strict=True)}
        draft.propose(cores, "the samplers and the learner never need the cores at the same time")
    draft.propose(SMALL_BATCH, "a run on CPUs needs small steps")


def choose_gpu_dtypes(draft: Draft) -> None:
    """Replace bfloat16 if no GPU supports it."""
    if any(gpu.lacks_bfloat16 for gpu in draft.machine.gpus):
        plan = draft.machine.plan(draft.config, with_learner=draft.with_learner)
        dtypes = supported_dtypes(draft.config, plan, draft.machine.gpus, draft.model.model_type)
        draft.propose(dtypes, "the GPUs have no bfloat16")
