"""Reads NVIDIA GPUs through NVML, the driver's management library. A query that fails gives None instead of an error.

Containers and MIG slices refuse some queries. NVML creates no CUDA context, and never waits for a GPU's kernels.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


def query(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function of `pynvml`, and return None if NVML reports an error."""
    import pynvml

    try:
        return function(*arguments)
    except pynvml.NVMLError:
        return None


@contextmanager
def gpu_handles() -> Iterator[dict[int, Any]]:
    """Open NVML, and yield the handle of each accessible GPU by its index. Without a driver, there are none."""
    import pynvml

    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError:
        is_open = False
    else:
        is_open = True
    try:
        count = query(pynvml.nvmlDeviceGetCount) if is_open else 0
        handles = {index: query(pynvml.nvmlDeviceGetHandleByIndex, index) for index in range(count or 0)}
        yield {index: handle for index, handle in handles.items() if handle is not None}
    finally:
        if is_open:
            query(pynvml.nvmlShutdown)
