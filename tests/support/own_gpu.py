"""Fakes GPUs by putting a stub nvidia-smi first on PATH."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from quorum.orchestration.cluster import diagnostics

SMI = """#!/bin/sh
case "$1" in
  *=name,driver_version,memory.total) {listed} ;;
  *=compute_cap) echo "{capability}" ;;
  topo) printf '{topology}' ;;
  *) exit 2 ;;
esac
"""


def own_gpu(
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    driver: str = "580.95.05",
    capability: str = "9.0",
    torch: str = "2.14.0",
    path: str | None = None,
    count: int = 1,
    linked: int = 8,
) -> None:
    """Make this machine appear to have GPUs and a given torch version.

    Args:
        folder: the directory for the stub nvidia-smi.
        monkeypatch: the test's fixture.
        driver: the reported driver version.
        capability: the reported compute capability.
        torch: the torch version that appears to be installed.
        path: the rest of PATH. None keeps the current one.
        count: the number of GPUs.
        linked: the size of the groups of GPUs that NVLink connects.
    """
    folder.mkdir(exist_ok=True)
    program = folder / "nvidia-smi"
    # Use only shell built-ins, because `path` may contain no programs.
    listed = f"echo 'NVIDIA H200, {driver}, 143771 MiB'; " * count
    topology = "".join(f"\tGPU{one}" for one in range(count)) + "\tNIC0\tCPU Affinity\n"
    for one in range(count):
        links = ["NV18" if one // linked == other // linked else "SYS" for other in range(count)]
        links[one] = " X "
        topology += "\t".join([f"GPU{one}", *links, "PXB", "0-55\n"])
    program.write_text(SMI.format(listed=listed, capability=capability, topology=topology + "\n  NV# = NVLinks\n"))
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH'] if path is None else path}")
    there = diagnostics._version
    versions = {"torch": torch, "flashinfer-python": "0.7.6"}
    monkeypatch.setattr(diagnostics, "_version", lambda name: versions[name] if name in versions else there(name))
    monkeypatch.setattr(diagnostics, "_cuda_of_driver", lambda: 0)  # Ignore the real libcuda on a machine with a GPU.
