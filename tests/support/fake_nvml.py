"""A stand-in for the driver's NVML library, which the real `pynvml` calls through ctypes objects."""

from __future__ import annotations

import os
from dataclasses import asdict, dataclass
from pathlib import Path

import pynvml
import pytest

SHIM = """
exec(compile(open({real!r}).read(), {real!r}, "exec"))

def _LoadNvmlLibrary():
    global nvmlLib
    from tests.support.fake_nvml import FakeGpu, FakeNvml
    nvmlLib = nvmlLib or FakeNvml([FakeGpu(**gpu) for gpu in {gpus!r}], {driver!r}, {linked!r})
"""
"""A module that gives a new Python process `pynvml` with the stand-in."""


@dataclass
class FakeGpu:
    """The answers about one GPU. A query of a field that is None fails."""

    name: str = "NVIDIA H200"
    mib: int | None = 143771
    capability: str | None = "9.0"
    uuid: str = ""
    percent: int | None = 0
    used_bytes: int = 0


class FakeNvml:
    """Each method is a C function of NVML, and returns its status."""

    def __init__(self, gpus: list[FakeGpu], driver: str, linked: int | None) -> None:
        self.gpus = gpus
        self.driver = driver
        self.linked = linked
        self.num_open = 0

    def nvmlInitWithFlags(self, flags):
        if not self.gpus:
            return pynvml.NVML_ERROR_DRIVER_NOT_LOADED
        self.num_open += 1
        return 0

    def nvmlShutdown(self):
        self.num_open -= 1
        return 0

    def nvmlSystemGetDriverVersion(self, text, size):
        text.value = self.driver.encode()
        return 0

    def nvmlDeviceGetCount_v2(self, count):
        count._obj.value = len(self.gpus)
        return 0

    def nvmlDeviceGetHandleByIndex_v2(self, index, handle):
        handle._obj.index = index.value
        return 0

    def nvmlDeviceGetHandleByUUID(self, uuid, handle):
        names = [gpu.uuid.encode() for gpu in self.gpus]
        if uuid.value not in names:
            return pynvml.NVML_ERROR_NOT_FOUND
        handle._obj.index = names.index(uuid.value)
        return 0

    def nvmlDeviceGetName(self, handle, text, size):
        text.value = self.gpus[handle.index].name.encode()
        return 0

    def nvmlDeviceGetUUID(self, handle, text, size):
        text.value = (self.gpus[handle.index].uuid or f"GPU-{handle.index}").encode()
        return 0

    def nvmlDeviceGetMemoryInfo(self, handle, memory):
        gpu = self.gpus[handle.index]
        if gpu.mib is None:
            return pynvml.NVML_ERROR_NO_PERMISSION
        memory._obj.total = gpu.mib << 20
        memory._obj.used = gpu.used_bytes
        return 0

    def nvmlDeviceGetUtilizationRates(self, handle, rates):
        if (percent := self.gpus[handle.index].percent) is None:
            return pynvml.NVML_ERROR_NOT_SUPPORTED
        rates._obj.gpu = percent
        return 0

    def nvmlDeviceGetCudaComputeCapability(self, handle, major, minor):
        if (capability := self.gpus[handle.index].capability) is None:
            return pynvml.NVML_ERROR_NOT_SUPPORTED
        major._obj.value, minor._obj.value = map(int, capability.split("."))
        return 0

    def nvmlDeviceGetP2PStatus(self, one, other, kind, status):
        if self.linked is None:
            return pynvml.NVML_ERROR_NOT_SUPPORTED
        is_linked = kind == pynvml.NVML_P2P_CAPS_INDEX_NVLINK and one.index // self.linked == other.index // self.linked
        status._obj.value = pynvml.NVML_P2P_STATUS_OK if is_linked else pynvml.NVML_P2P_STATUS_NOT_SUPPORTED
        return 0


def fake_nvml(
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    gpus: list[FakeGpu],
    driver: str = "580.95.05",
    linked: int | None = 8,
) -> FakeNvml:
    """Give this process, and the Python processes that it starts, these GPUs.

    `linked` is the size of the groups of GPUs that NVLink connects. With None, that query fails.
    """
    library = FakeNvml(gpus, driver, linked)
    monkeypatch.setattr(pynvml, "nvmlLib", library)
    monkeypatch.setattr(pynvml, "_nvmlGetFunctionPointer_cache", {})
    folder.mkdir(exist_ok=True)
    shim = SHIM.format(real=pynvml.__file__, gpus=[asdict(gpu) for gpu in gpus], driver=driver, linked=linked)
    (folder / "pynvml.py").write_text(shim)
    monkeypatch.setenv("PYTHONPATH", f"{folder}{os.pathsep}{Path(__file__).parents[2]}", prepend=os.pathsep)
    return library
