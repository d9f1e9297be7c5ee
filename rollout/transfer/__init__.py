"""Receives the learner's weights inside vLLM, over NCCL or CUDA IPC on GPUs and over Gloo on CPUs.

Importing this package imports neither vLLM nor torch.
"""

from __future__ import annotations

ENGINE_NAMES = {"gloo": "gloo", "nccl": "quorum_nccl", "ipc": "quorum_ipc"}
"""For each transfer backend, the name under which Quorum registers its weight receiver with vLLM.

Two names have a prefix, because vLLM's own receivers are already called "nccl" and "ipc".
"""

_RECEIVERS = {"gloo": "GlooReceiver", "nccl": "NcclReceiver", "ipc": "IpcReceiver"}


def register() -> None:
    """Register Quorum's weight receivers with vLLM. Names that are already registered are left unchanged.

    vLLM calls this in each of its processes through the entry point `vllm.general_plugins`.
    """
    _allow_amx()
    from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory

    for transport, name in ENGINE_NAMES.items():
        if name not in WeightTransferEngineFactory._registry:
            module = "quorum.rollout.transfer.receiver"
            WeightTransferEngineFactory.register_engine(name, module, _RECEIVERS[transport])


def _allow_amx() -> None:
    """Ask the Linux kernel for permission to use the processor's AMX instructions, if it has them.

    vLLM's bfloat16 attention uses AMX without asking, and crashes with an illegal instruction unless the process
    already has permission.
    """
    import torch

    if torch.cpu._is_amx_tile_supported():
        torch.cpu._init_amx()
