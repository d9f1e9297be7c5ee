"""Tests of the GPUs that a process can use, with stand-ins for nvidia-smi and the CUDA driver."""

import os

import pytest

from quorum.orchestration.cluster.gpus import visible_gpus

DISPLAY, LARGE = (f"GPU-0{number}000000-0000-0000-0000-000000000000" for number in (1, 2))
SMI = f"""#!/bin/sh
case "$1" in
  *=name,driver_version,memory.total) echo 'T400, 580.1, 4096 MiB'; echo 'A100, 580.1, [Insufficient Permissions]' ;;
  *=uuid) echo {DISPLAY}; echo {LARGE} ;;
esac
"""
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
    (tmp_path / "nvidia-smi").write_text(SMI)
    (tmp_path / "nvidia-smi").chmod(0o755)
    (tmp_path / "libcuda.so.1").touch()  # This hides the driver of a machine that has a real GPU.
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path), prepend=":")


@pytest.mark.parametrize(("visible", "names"), [("1,0", ["A100", "T400"]), (LARGE, ["A100"])])
def test_the_variable_selects_the_gpus_if_cuda_does_not_answer(monkeypatch, visible, names):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert [gpu.name for gpu in visible_gpus()] == names


def test_cuda_gives_the_order_and_the_size_of_a_slice(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(ONE_SLICE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert [(gpu.name, gpu.num_bytes, gpu.gpus_on_host) for gpu in visible_gpus()] == [("A100", 9728 << 20, 1)]
