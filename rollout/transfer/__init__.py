"""Receives the learner's weights inside vLLM, over NCCL or CUDA IPC on GPUs and over Gloo on CPUs.

Importing this package imports neither vLLM nor torch.
"""

from __future__ import annotations

from contextlib import suppress

ENGINE_NAMES = {"gloo": "gloo", "nccl": "quorum_nccl", "ipc": "quorum_ipc"}
"""For each transfer backend, the name under which Quorum registers its weight receiver with vLLM.

Two names have a prefix, because vLLM's own receivers are already called "nccl" and "ipc".
"""

_RECEIVERS = {"gloo": "GlooReceiver", "nccl": "NcclReceiver", "ipc": "IpcReceiver"}


def register() -> None:
    """Register Quorum's weight receivers with vLLM. Names that are already registered are left unchanged.

    vLLM calls this in each of its processes through the entry point `vllm.general_plugins`.
    """
    from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory

    for transport, name in ENGINE_NAMES.items():
        with suppress(ValueError):  # vLLM raises this error for a name that is already registered.
            WeightTransferEngineFactory.register_engine(name, "quorum.rollout.transfer.receiver", _RECEIVERS[transport])
