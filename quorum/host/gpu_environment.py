"""Sets the environment variables that select an actor's GPUs and configure torch's CUDA allocator."""

from __future__ import annotations

import sys
from collections.abc import MutableMapping

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
ALLOCATOR_VARIABLES = ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF")
EXPANDABLE_SEGMENTS = "expandable_segments"


def assigned_gpus() -> list[str]:
    """Return the IDs of the GPUs that Ray has given to this actor or task. Outside Ray, the list is empty."""
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return []
    return [str(gpu) for gpu in ray.get_gpu_ids()]


def use_assigned_gpus(environ: MutableMapping[str, str]) -> None:
    """Hide the GPUs that Ray has not given to this actor. Call this before CUDA starts.

    Ray does not hide them under `RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES`, so all actors would take the first GPU.
    """
    if gpus := assigned_gpus():
        environ[VISIBLE_GPUS] = ",".join(gpus)


def drop_expandable_segments(environ: MutableMapping[str, str]) -> None:
    """Remove the allocator option `expandable_segments`, and keep all others.

    CUDA IPC cannot share such memory without special permissions. Colocated ranks send their weights through it, and
    vLLM's tensor-parallel workers exchange their buffers through it.
    """
    for name in ALLOCATOR_VARIABLES:
        options = environ.pop(name, "").split(",")
        kept = ",".join(option for option in options if EXPANDABLE_SEGMENTS not in option)
        if kept:
            environ[name] = kept
