"""Recognizes device failures, which are the failures of a rank or a sampler that safe mode may avoid.

A device failure is an error that names CUDA or a kernel library, an error raised inside such a library, or a crash in
native code. Errors of configuration, data or the network, killed processes and lost nodes are not device failures.

torch and vLLM report most of these failures only as text. That text is classified once, where Quorum catches the
library's error. All later code reads `QuorumError.kind`.
"""

from __future__ import annotations

import re

from ..errors import FailureKind

_DEVICE_WORDS = re.compile(
    r"\bcuda\b|\bcu(blas|dnn|mem)|\bnccl|\b(_|torch)?(triton|inductor|dynamo)(Error)?\b"
    r"|\btriton_(poi|red|per|tem)_|torchdynamo_|\b_?(vllm_)?flash[_ ]?(attention|attn|infer)"
    r"|\b(torch\.OutOfMemory|Accelerator)Error|No available memory for the cache",
    re.IGNORECASE,
)
_OTHER_CAUSES = re.compile(
    r"ValidationError|remote process exited|ncclRemoteError|Connection (closed|reset)|died unexpectedly"
)
"""Matches a rejected option, and the errors that the death of another process causes."""
_NETWORK = re.compile(
    r"No route to host|Network is unreachable|Connection (refused|timed out)|no socket interface found"
)
_MEMORY = re.compile(r"out of memory|OutOfMemoryError|ALLOC_FAILED|Free memory on device|\bcumem", re.IGNORECASE)
"""Matches a lack of GPU memory, and errors of the allocator with which vLLM sleeps."""
_PATH = re.compile(r"\S*/\S*")
_FRAME = re.compile(r'File "[^"]+", line \d+, in \S+')
_DEVICE_FRAME = re.compile(
    r"/(triton|liger_kernel|flashinfer|cutlass|torch/(_inductor|_dynamo|cuda))/"
    r"|/vllm/(compilation|device_allocator|v1/attention)/"
    r'|/deepspeed/runtime/zero/\w+\.py", line \d+, in (?!__init__|\w*load)'  # These two check options and checkpoints.
)
_CRASH = re.compile(
    r"Fatal Python error: (Segmentation fault|Aborted|Bus error|Illegal instruction|Floating.point exception)"
    r"|SIG(SEGV|ABRT|BUS|ILL|FPE) received"
)


def classify(message: str, traceback: str = "") -> FailureKind:
    """Classify a library's error by its `message` and by the innermost frame of its `traceback`.

    A lack of GPU memory is attributed to an engine. The learner asks only whether the result is a device failure.
    """
    if _OTHER_CAUSES.search(message) or _NETWORK.search(message):
        return FailureKind.OTHER
    frames = _FRAME.findall(traceback)
    if _DEVICE_WORDS.search(_PATH.sub("", message)) or (frames and _DEVICE_FRAME.search(frames[-1])):
        return FailureKind.ENGINE_MEMORY if _MEMORY.search(message) else FailureKind.DEVICE
    return FailureKind.OTHER


def find_network_error(output: str) -> str | None:
    """Return the description of a network error from a process's output, or None."""
    return found[0] if (found := _NETWORK.search(output)) else None


def find_crash(output: str) -> str | None:
    """Return the report of a crash in native code from a process's output, or None. A kill leaves no such report."""
    return found[0] if (found := _CRASH.search(output)) else None
