"""The plug-in behind `tests.support.gpu_defaults`. It changes only the process of a learner rank."""

from __future__ import annotations

import sys
from contextlib import ExitStack

_FOR_THE_PROCESS = ExitStack()


def _install() -> None:
    import torch

    from quorum.learner import batching, devices, models, zero
    from quorum.learner.model import kernel_checks
    from tests.support.learner.fast_kernels import flash_operators_on_cpu

    def compile_without_kernels(function, *, real=torch.compile, options=None, **others):
        return real(function, **{**others, "backend": "aot_eager"})

    def select_kernels(*arguments, real=models.select_kernels):
        """Switch kernels late, because a GPU rank loads and probes its model on the CPU without them."""
        devices.DEVICES["cpu"] = devices.DEVICES["cpu"]._replace(has_fast_kernels=True)
        real(*arguments)

    def deepspeed_config(section, device, *, real=zero.deepspeed_config):
        return real(section, "cuda" if section.offload == "none" else device)  # A CPU cannot pin memory.

    _FOR_THE_PROCESS.enter_context(flash_operators_on_cpu())
    torch.compile = compile_without_kernels
    models.select_kernels = select_kernels
    zero.deepspeed_config = deepspeed_config
    kernel_checks.WARM_UP_LENGTHS = (50, 50)
    # A tiny model then fills about eight buckets after each micro-batch, as a large one does.
    batching.MIN_BUCKET_ELEMENTS = 1
    zero.MAX_COALESCED_BYTES = 0


if "deepspeed" in sys.modules and sys.modules["torch"].distributed.is_initialized():
    _install()
