"""Samples the utilization and the memory of this process's GPUs in a background thread."""

from __future__ import annotations

import functools
import math
import os
import threading
import time
from collections import deque
from collections.abc import Mapping
from typing import Any, NamedTuple

from .nvml import gpu_handles, query

PERIOD_SECONDS = 0.1
MAX_SAMPLES = 36_000
"""The most samples that are kept for one GPU between two collections. They cover an hour."""


class GpuSample(NamedTuple):
    """One reading of a GPU. A value that NVML does not report is NaN."""

    at: float
    """The time in seconds. `LoadSampler.take` gives it relative to its own call, so it is negative."""
    utilization: float
    """The fraction of time in which a kernel ran."""
    used_bytes: float
    """The memory that all processes hold."""


class LoadSampler:
    """Reads the GPUs that CUDA_VISIBLE_DEVICES names, until `stop` is called or the process ends."""

    def __init__(self) -> None:
        self._samples: dict[str, deque[GpuSample]] = {}
        self._stopped = threading.Event()
        threading.Thread(target=self._run, name="gpu-load", daemon=True).start()

    def take(self) -> dict[str, list[GpuSample]]:
        """Return the samples since the previous call, by the GPU's UUID. This call does not wait for NVML."""
        taken = {name: [held.popleft() for _ in range(len(held))] for name, held in self._samples.items()}
        now = time.monotonic()
        return {name: [one._replace(at=one.at - now) for one in samples] for name, samples in taken.items()}

    def stop(self) -> None:
        self._stopped.set()

    def _run(self) -> None:
        with gpu_handles() as handles:
            gpus = _visible(handles)
            self._samples = {name: deque(maxlen=MAX_SAMPLES) for name in gpus}
            while gpus and not self._stopped.wait(PERIOD_SECONDS):
                for name, handle in gpus.items():
                    self._samples[name].append(_read(handle))


def take_samples(worker: object) -> dict[str, list[GpuSample]]:
    """Return this process's new samples. The first call starts the sampling. Ray passes the actor as `worker`."""
    return _process_sampler().take()


@functools.cache
def _process_sampler() -> LoadSampler:
    return LoadSampler()


def _visible(handles: Mapping[int, Any]) -> dict[str, Any]:
    """Return the handles of the GPUs or MIG slices that this process may use, by UUID."""
    import pynvml

    if not handles:
        return {}
    listed = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, handles)))
    gpus = {}
    for name in filter(None, map(str.strip, listed.split(","))):
        handle = handles.get(int(name)) if name.isdigit() else query(pynvml.nvmlDeviceGetHandleByUUID, name)
        if handle is not None:
            gpus[query(pynvml.nvmlDeviceGetUUID, handle) or f"{os.uname().nodename}:{name}"] = handle
    return gpus


def _read(handle: Any) -> GpuSample:
    import pynvml

    rates = query(pynvml.nvmlDeviceGetUtilizationRates, handle)
    memory = query(pynvml.nvmlDeviceGetMemoryInfo, handle)
    utilization = math.nan if rates is None else rates.gpu / 100
    return GpuSample(time.monotonic(), utilization, math.nan if memory is None else float(memory.used))
