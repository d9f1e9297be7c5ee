"""A vLLM platform plug-in that runs the official CUDA wheel on a CPU, with the model runner that GPUs use.

The wheel has neither vLLM's compiled CPU operators nor a Triton backend for CPUs. This package replaces the operators
and the frequent Triton kernels with PyTorch, NumPy and Numba code. Other kernels run in Triton's interpreter. Nothing
needs a C compiler.

Importing this package imports neither vLLM nor torch.
"""

from __future__ import annotations

import os

SWITCH = "QUORUM_CPU_PLATFORM"
"""The environment variable that selects this platform if it is "1"."""
ENVIRONMENT = {
    SWITCH: "1",
    "TRITON_INTERPRET": "1",
    "CUDA_VISIBLE_DEVICES": "",  # vLLM then accepts Triton without a GPU driver.
    "TORCHDYNAMO_DISABLE": "1",  # torch.compile would need a C++ compiler.
    "VLLM_DISABLE_SHARED_EXPERTS_STREAM": "1",  # A CPU has no streams.
}
"""The environment variables of a process that runs the platform. Set them before importing vLLM or Triton."""


def select_platform() -> str | None:
    """Return the path of the platform's class, or None to let vLLM detect the device.

    vLLM calls this function in each of its processes through the entry point `vllm.platform_plugins`.
    """
    return f"{__name__}.platform.PortableCpuPlatform" if os.environ.get(SWITCH) == "1" else None
