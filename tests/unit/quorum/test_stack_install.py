"""The checks and messages of `quorum install`. `make setup` uses the same installer."""

import subprocess
import sys
import zipfile
from types import SimpleNamespace

import pytest

from quorum import stack_install
from quorum.cli.install import describe_changes, install
from quorum.cli.main import _unforeseen
from quorum.errors import ConfigError
from quorum.stack_install import Change, InstallError, changes, pins


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_each_lock_pins_the_whole_stack(device):
    wanted = pins(device)
    assert {"torch", "deepspeed", "ray", "transformers", "datasets"} <= wanted.keys()
    assert wanted["torch"].endswith("+cpu") == (device == "cpu") and "pycosat" not in wanted


def test_changes_list_only_differing_versions_after_normalizing_names(monkeypatch):
    monkeypatch.setattr(stack_install, "pins", lambda device: {"typing_extensions": "4", "numpy": "2", "ray": "3"})
    there = [("Typing.Extensions", "4"), ("numpy", "1"), ("vllm", "0.32.0")]
    found = [SimpleNamespace(metadata={"Name": name}, version=version) for name, version in there]
    monkeypatch.setattr(stack_install, "distributions", lambda: found)
    assert changes("cpu") == [Change("vllm", "0.32.0", None), Change("numpy", "1", "2"), Change("ray", None, "3")]
    told = describe_changes("cpu", changes("cpu"))
    assert told[1:] == [
        "1 packages are new.",
        "2 installed packages would change:",
        "  vllm 0.32.0 -> none",
        "  numpy 1 -> 2",
    ]


@pytest.mark.parametrize(("device", "gigabytes"), [("cpu", 4), ("cuda", 9)])
def test_required_disk_space_is_reported(device, gigabytes):
    assert f"about {gigabytes} GB" in describe_changes(device, [Change("torch", None, "2")])[0]


def test_pip_constraints_in_the_environment_are_ignored(tmp_path, monkeypatch):
    """NVIDIA's PyTorch images set such constraints."""
    wheel, there = tmp_path / "own-1-py3-none-any.whl", tmp_path / "there"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("own.py", "")
        archive.writestr("own-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: own\nVersion: 1\n")
        archive.writestr("own-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr("own-1.dist-info/RECORD", "")
    (tmp_path / "constraint.txt").write_text("own==2\n")
    monkeypatch.setenv("PIP_CONSTRAINT", str(tmp_path / "constraint.txt"))
    stack_install._pip("install", "--no-index", "--no-deps", "--target", str(there), str(wheel))
    assert (there / "own.py").is_file()


GPU_WITHOUT_TOOLKIT = """
import os, sys, torch, torch.utils.cpp_extension
torch.cuda.is_available = lambda: os.environ.get("CUDA_VISIBLE_DEVICES") != ""
torch.version.cuda, torch.utils.cpp_extension.CUDA_HOME = "13.0", None
import deepspeed.ops
sys.path.insert(0, deepspeed.ops.__path__[0])
from op_builder.all_ops import ALL_OPS
assert "fp_quantizer" in ALL_OPS
for builder in ALL_OPS.values():
    builder.is_compatible()
"""


def test_install_error_reports_the_cause_from_pip(monkeypatch):
    words = ["  own.MissingCUDAException: no CUDA_HOME", "  [end of output]", "hint: See above for details."]
    monkeypatch.setattr(stack_install, "_PIP", (sys.executable, "-c", f"import sys; sys.exit({chr(10).join(words)!r})"))
    with pytest.raises(InstallError, match="pinned packages: own.MissingCUDAException: no CUDA_HOME$"):
        stack_install._pip()


@pytest.mark.stack
def test_deepspeed_installs_with_gpus_but_no_cuda_toolkit():
    """DeepSpeed's setup checks whether each operator could be compiled, even if it builds none."""
    environment = stack_install.environment() | {"DS_ACCELERATOR": "cuda"}
    words = [sys.executable, "-c", GPU_WITHOUT_TOOLKIT]
    done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr[-2000:]


def test_install_requires_confirmation_and_a_known_stack(monkeypatch):
    monkeypatch.setattr("quorum.cli.install.changes", lambda device: [Change("numpy", "1", "2")])
    monkeypatch.setattr(stack_install, "install", lambda device: pytest.fail("installed"))
    with pytest.raises(ConfigError, match="--yes"):
        install("cpu", False)
    with pytest.raises(ConfigError, match="cpu, cuda"):
        install("gpu", True)


def test_missing_stack_package_error_suggests_quorum_install():
    missing = ModuleNotFoundError("No module named 'transformers.models'", name="transformers.models")
    assert "transformers.models is not installed. Run `quorum install`" in _unforeseen(missing)
    assert "quorum install" not in _unforeseen(ModuleNotFoundError("No module named 'my_votes'", name="my_votes"))
