"""Tests of the GPUs that a process can use, with stand-ins for NVML and the CUDA driver."""

import pytest

from quorum.orchestration.cluster.gpus import cuda_devices, visible_gpus
from tests.support.fake_nvml import FakeGpu, fake_nvml

DISPLAY, LARGE = (f"GPU-0{number}000000-0000-0000-0000-000000000000" for number in (1, 2))
ONE_SLICE = """
import ctypes
from ctypes import CFUNCTYPE, POINTER, c_char, c_int, c_size_t
from types import SimpleNamespace

def writing(value, kind, *others):
    def write(pointer, *_):
        pointer[0] = value
        return 0
    return CFUNCTYPE(c_int, POINTER(kind), *others)(write)

driver = SimpleNamespace(
    cuInit=lambda flags: 0,
    cuDeviceGetCount=writing(1, c_int),
    cuDeviceGet=writing(0, c_int, c_int),
    cuDeviceGetUuid=writing(bytes([2]), c_char, c_int),
    cuDeviceTotalMem_v2=writing(9728 << 20, c_size_t, c_int),
)
load = ctypes.CDLL
ctypes.CDLL = lambda name, *others, **options: driver if name == "libcuda.so.1" else load(name, *others, **options)
"""
"""A module that gives a Python process a CUDA driver with one MIG slice."""


@pytest.fixture(autouse=True)
def two_gpus(tmp_path, monkeypatch):
    (tmp_path / "libcuda.so.1").touch()  # This hides the driver of a machine that has a real GPU.
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path), prepend=":")
    gpus = [FakeGpu("T400", 4096, "7.5", DISPLAY), FakeGpu("A100", None, None, LARGE)]
    return fake_nvml(tmp_path / "nvml", monkeypatch, gpus, driver="580.1", linked=1)


def test_a_refused_query_leaves_only_its_field_unknown(two_gpus):
    found = [(gpu.name, gpu.driver, gpu.memory, gpu.capability, gpu.has_nvlink) for gpu in cuda_devices()]
    assert found == [("T400", "580.1", "4096 MiB", 7.5, False), ("A100", "580.1", "", None, False)]
    assert two_gpus.num_open == 0


def test_a_machine_without_a_driver_has_no_gpus(two_gpus):
    two_gpus.gpus.clear()
    assert cuda_devices() == visible_gpus() == ()


@pytest.mark.parametrize(("visible", "names"), [("1,0", ["A100", "T400"]), (LARGE, ["A100"])])
def test_the_variable_selects_the_gpus_if_cuda_does_not_answer(monkeypatch, visible, names):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert [gpu.name for gpu in visible_gpus()] == names


def test_cuda_gives_the_order_and_the_size_of_a_slice(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(ONE_SLICE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert [(gpu.name, gpu.num_bytes, gpu.gpus_on_host) for gpu in visible_gpus()] == [("A100", 9728 << 20, 1)]
