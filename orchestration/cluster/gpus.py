"""Finds the GPUs of a machine or cluster. It needs only the NVIDIA driver, and no CUDA build of a Python package."""

from __future__ import annotations

import ctypes
import itertools
import os
import re
import subprocess
import sys
import threading
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from pathlib import Path
from typing import Any

from quorum.errors import ResourceError
from quorum.host.machine import copy_environment, memory_bytes
from quorum.host.nvml import gpu_handles, query

from .running_cluster import ask_cluster

MIB = 1 << 20
RDMA_DEVICES = Path("/dev/infiniband")
"""This folder exists if a machine or container has InfiniBand, RoCE or EFA."""
QUERY_SECONDS = 20
BFLOAT16_CAPABILITY = 8.0
"""The lowest compute capability for bfloat16 in vLLM and for FlashAttention in the learner (Ampere)."""
ACCELERATOR = "accelerator_type:"
"""The prefix of the Ray resource that names a node's GPU type."""


@dataclass(frozen=True, slots=True)
class Gpu:
    """One GPU as NVML or Ray describes it. Unknown fields are empty."""

    name: str = ""
    driver: str = ""
    memory: str = ""
    """Total memory with its unit, such as "81559 MiB"."""
    capability: float | None = None
    """CUDA compute capability."""
    host_bytes: int | None = None
    """Total memory of the machine that holds this GPU."""
    gpus_on_host: int | None = None
    has_nvlink: bool | None = None
    """Whether NVLink connects every pair of GPUs on this GPU's machine, or None if that is unknown."""
    has_rdma: bool | None = None
    """Whether this GPU's machine has RDMA devices, without which NCCL reaches other nodes over TCP."""
    labels: Mapping[str, str] | None = None
    """The Ray labels of this GPU's node."""

    @property
    def lacks_bfloat16(self) -> bool:
        return self.capability is not None and self.capability < BFLOAT16_CAPABILITY

    @property
    def num_bytes(self) -> float | None:
        """The GPU's memory in bytes, or None if it was not reported."""
        size, _, unit = self.memory.partition(" ")
        return float(size) * MIB if unit == "MiB" and size.isdigit() else None


def cuda_devices() -> tuple[Gpu, ...]:
    """Return every GPU of this machine, or none if the NVIDIA driver does not answer."""
    return tuple(_list_gpus().values())


def visible_gpus() -> tuple[Gpu, ...]:
    """Return the GPUs and MIG slices that this process can use, in CUDA's order.

    NVML ignores CUDA_VISIBLE_DEVICES, and does not report a slice's memory. CUDA is therefore asked, in a
    subprocess, because a process cannot fork safely after it has initialized CUDA.
    """
    by_uuid = _list_gpus()
    listed = list(by_uuid.values())
    command = [sys.executable, "-P", "-c", f"import {__name__} as gpus; gpus.print_cuda_devices()"]
    seen = re.findall(r"^(GPU-\S+) (\d+ MiB)$", _output_of(command), re.MULTILINE) if listed else []
    if seen:
        found = [replace(by_uuid.get(name, listed[0]), memory=memory) for name, memory in seen]
    else:
        by_name = {str(index): gpu for index, gpu in enumerate(listed)} | by_uuid
        names = [name.strip() for name in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")]
        found = [by_name[name] for name in names if name in by_name] or listed
    return tuple(replace(gpu, gpus_on_host=len(found)) for gpu in found)


def print_cuda_devices() -> None:
    """Print the UUID and the memory of each device that the CUDA driver offers."""
    cuda = ctypes.CDLL("libcuda.so.1")
    count = ctypes.c_int()
    if cuda.cuInit(0) or cuda.cuDeviceGetCount(ctypes.byref(count)):
        return
    for index in range(count.value):
        device, size, name = ctypes.c_int(), ctypes.c_size_t(), ctypes.create_string_buffer(16)
        cuda.cuDeviceGet(ctypes.byref(device), index)
        cuda.cuDeviceGetUuid(name, device)  # For a MIG slice, this version of the function names the whole GPU.
        cuda.cuDeviceTotalMem_v2(ctypes.byref(size), device)
        sys.stdout.write(f"GPU-{uuid.UUID(bytes=name.raw)} {size.value // MIB} MiB\n")


def cluster_gpus(address: str, nodes: Sequence[Mapping[str, float]]) -> list[Gpu]:
    """Return the GPUs of the running cluster at `address`. `nodes` holds the Ray resources of each node.

    Ray reports only a GPU's type, which does not give its memory: an "A100" has 40 or 80 GB. Each GPU node is therefore
    queried directly. If a query fails, all GPUs are returned without their memory size. No error is raised, because the
    nodes are checked again when the run starts.
    """
    named = []
    for node in nodes:
        kind = next((name.removeprefix(ACCELERATOR) for name in node if name.startswith(ACCELERATOR)), "")
        named += [Gpu(kind, gpus_on_host=int(node.get("GPU", 0)))] * int(node.get("GPU", 0))
    if not named:
        return []
    try:
        rows = ask_cluster(address, f"__import__('importlib').import_module('{__name__}').query_gpu_nodes()")
    except ResourceError:
        return named
    return [Gpu(*row) for row in rows] if len(rows) == len(named) else named


def query_gpu_nodes() -> list[tuple[object, ...]]:
    """Return one tuple of `Gpu` field values for each GPU in the cluster. The caller must be connected to Ray.

    Each tuple holds the constructor arguments of a `Gpu`, such as its name, driver version and memory size.
    """
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    nodes = [node for node in ray.nodes() if node["Alive"] and node["Resources"].get("GPU")]
    task = ray.remote(num_cpus=0)(visible_gpus)
    places = [NodeAffinitySchedulingStrategy(node["NodeID"], soft=False) for node in nodes]
    found = ray.get([task.options(scheduling_strategy=place).remote() for place in places], timeout=30)
    rows = []
    for node, gpus in zip(nodes, found, strict=True):
        offered = gpus[: int(node["Resources"]["GPU"])]
        rows += [astuple(replace(gpu, gpus_on_host=len(offered), labels=node["Labels"])) for gpu in offered]
    return rows


def _list_gpus() -> dict[str, Gpu]:
    """Return the GPUs by UUID, in NVML's order. NVML runs in a thread, because it can hang on a broken GPU."""
    answers: list[dict[str, Gpu]] = []
    thread = threading.Thread(target=lambda: answers.append(_ask_nvml()), name="nvml", daemon=True)
    thread.start()
    thread.join(QUERY_SECONDS)
    return answers[0] if answers else {}


def _ask_nvml() -> dict[str, Gpu]:
    import pynvml

    gpus = {}
    with gpu_handles() as handles:
        has_nvlink = _has_nvlink(list(handles.values()))
        for index, handle in handles.items():
            memory = query(pynvml.nvmlDeviceGetMemoryInfo, handle)
            capability = query(pynvml.nvmlDeviceGetCudaComputeCapability, handle)
            gpus[query(pynvml.nvmlDeviceGetUUID, handle) or str(index)] = Gpu(
                name=query(pynvml.nvmlDeviceGetName, handle) or "",
                driver=query(pynvml.nvmlSystemGetDriverVersion) or "",
                memory="" if memory is None else f"{memory.total // MIB} MiB",
                capability=None if capability is None else float(".".join(map(str, capability))),
                host_bytes=memory_bytes()[0],
                gpus_on_host=len(handles),
                has_nvlink=has_nvlink,
                has_rdma=RDMA_DEVICES.exists(),
            )
    return gpus


def _has_nvlink(handles: Sequence[Any]) -> bool | None:
    """Return whether NVLink connects each pair of GPUs, or None if there is no pair or NVML does not say."""
    import pynvml

    pairs = itertools.combinations(handles, 2)
    states = {query(pynvml.nvmlDeviceGetP2PStatus, *pair, pynvml.NVML_P2P_CAPS_INDEX_NVLINK) for pair in pairs}
    return None if not states or None in states else states == {pynvml.NVML_P2P_STATUS_OK}


def _output_of(command: list[str]) -> str:
    """Return the output of a command, which is empty if the program is missing or fails."""
    try:
        return subprocess.run(
            command, capture_output=True, text=True, env=copy_environment(), timeout=QUERY_SECONDS, check=True
        ).stdout
    except (subprocess.SubprocessError, OSError):
        return ""
