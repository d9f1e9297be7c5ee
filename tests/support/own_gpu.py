"""Fakes GPUs with a stand-in for the driver's NVML library."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from quorum.orchestration.cluster import diagnostics
from tests.support.fake_nvml import FakeGpu, fake_nvml


def own_gpu(
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    driver: str = "580.95.05",
    capability: str = "9.0",
    torch: str = "2.14.0",
    path: str | None = None,
    count: int = 1,
    linked: int | None = 8,
) -> None:
    """Make this machine appear to have GPUs and a given torch version.

    Args:
        folder: a directory for the stand-in, which is also put first on PATH.
        monkeypatch: the test's fixture.
        driver: the reported driver version.
        capability: the reported compute capability.
        torch: the torch version that appears to be installed.
        path: the rest of PATH. None keeps the current one.
        count: the number of GPUs.
        linked: the size of the groups of GPUs that NVLink connects, or None if that is unknown.
    """
    fake_nvml(folder, monkeypatch, [FakeGpu(capability=capability)] * count, driver, linked)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH'] if path is None else path}")
    there = diagnostics._version
    versions = {"torch": torch, "flashinfer-python": "0.7.6"}
    monkeypatch.setattr(diagnostics, "_version", lambda name: versions[name] if name in versions else there(name))
    monkeypatch.setattr(diagnostics, "_cuda_of_driver", lambda: 0)  # Ignore the real libcuda on a machine with a GPU.
