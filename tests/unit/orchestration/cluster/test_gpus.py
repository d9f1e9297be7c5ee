"""Tests of the GPUs that a process can use, with stand-ins for nvidia-smi and the CUDA driver."""

import os
import shutil
import subprocess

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
int cuInit(unsigned flags) { return 0; }
int cuDeviceGetCount(int *count) { *count = 1; return 0; }
int cuDeviceGet(int *device, int index) { *device = index; return 0; }
int cuDeviceGetUuid(char *uuid, int device) { uuid[0] = 2; return 0; }
int cuDeviceTotalMem_v2(unsigned long *bytes, int device) { *bytes = 9728UL << 20; return 0; }
"""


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


@pytest.mark.skipif(not shutil.which("cc"), reason="the stand-in driver needs a C compiler")
def test_cuda_gives_the_order_and_the_size_of_a_slice(tmp_path, monkeypatch):
    command = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", tmp_path / "libcuda.so.1"]
    subprocess.run(command, input=ONE_SLICE, text=True, check=True, timeout=60)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert [(gpu.name, gpu.num_bytes, gpu.gpus_on_host) for gpu in visible_gpus()] == [("A100", 9728 << 20, 1)]
