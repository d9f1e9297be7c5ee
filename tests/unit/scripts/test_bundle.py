"""Tests of the offline bundle: its contents, its parts, and the rejection of damaged parts before unpacking."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from scripts import bundle

ROOT = Path(__file__).parents[3]

FAKE_PYTHON = """#!/bin/sh
# Stands in for the target's Python 3.12: passes the check, runs no doctor.
"""


@pytest.fixture
def packed(tmp_path: Path) -> Path:
    """Pack a small folder of incompressible bytes into parts of 10,000 bytes."""
    if shutil.which("xz") is None:
        pytest.skip("`make bundle` needs xz")
    site = tmp_path / "site"
    (site / "package").mkdir(parents=True)
    (site / "package" / "data.bin").write_bytes(os.urandom(35_000))
    (site / "package-1.dist-info").mkdir()
    (site / "package-1.dist-info" / "METADATA").write_text("Metadata-Version: 2.1\nName: package\nVersion: 1\n")
    out = tmp_path / "bundle"
    out.mkdir()
    parts = bundle.pack(site, out, part_bytes=10_000)
    assert len(parts) == 4 and all(part.stat().st_size <= 10_000 for part in parts)
    (out / "install.sh").write_text((ROOT / "scripts" / "bundle_install.sh").read_text())
    return out


def install(packed: Path, tmp_path: Path) -> subprocess.CompletedProcess[str]:
    python = tmp_path / "python"
    python.write_text(FAKE_PYTHON)
    python.chmod(0o755)
    environment = {**os.environ, "PYTHON": str(python)}
    command = ["bash", str(packed / "install.sh"), str(tmp_path / "target")]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, env=environment)


def test_the_parts_are_joined_verified_and_made_importable(packed: Path, tmp_path: Path) -> None:
    done = install(packed, tmp_path)
    assert done.returncode == 0, done.stderr
    target = tmp_path / "target"
    assert (target / "package" / "data.bin").read_bytes() == (tmp_path / "site" / "package" / "data.bin").read_bytes()
    assert f"export PYTHONPATH={target}\n" in done.stdout


@pytest.mark.parametrize("damage", ["flip", "lose", "foreign"])
def test_a_damaged_lost_or_foreign_part_is_refused(packed: Path, tmp_path: Path, damage: str) -> None:
    part = packed / "quorum-gpu.part02"
    if damage == "flip":
        content = bytearray(part.read_bytes())
        content[100] ^= 1
        part.write_bytes(content)
    elif damage == "lose":
        part.unlink()
    else:
        (packed / "quorum-gpu.part99").write_bytes(b"of another bundle")
    done = install(packed, tmp_path)
    assert done.returncode == 4
    assert done.stderr.startswith("sha256sum:") or "install:" in done.stderr
    assert not (tmp_path / "target").exists()


@pytest.mark.parametrize("name", ["target", "target.new"])
def test_a_folder_that_the_script_did_not_make_is_refused_and_stays(packed: Path, tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    (tmp_path / name / "thesis.tex").write_text("mine")
    done = install(packed, tmp_path)
    assert done.returncode == 4 and f"{tmp_path / name} exists and was not made by this script" in done.stderr
    assert [path.name for path in (tmp_path / name).iterdir()] == ["thesis.tex"]


def test_parts_are_verified_and_unpacked_without_installing_anything(
    packed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bundle, "carried_pins", lambda: ["Package==1"])
    assert bundle.part_problems(packed, 10_000) == []
    monkeypatch.setattr(bundle, "carried_pins", lambda: ["package==2"])
    assert bundle.part_problems(packed, 10_000) == ["package==1 is not in the lock", "package==2 is missing"]
    assert "quorum-gpu.part01" in bundle.part_problems(packed, 9_000)[0]
    (packed / "quorum-gpu.part03").write_bytes(b"damaged")
    assert "damaged" in bundle.part_problems(packed, 10_000)[0]


def test_a_lock_whose_pins_resolve_to_others_or_have_no_hash_is_reported() -> None:
    resolved = "x==1 \\\n    --hash=sha256:aa\ny==2 \\\n    --hash=sha256:bb\n"
    assert bundle.resolved_problems(["x==1", "y==2"], resolved) == []
    assert "y==2" in bundle.resolved_problems(["x==1"], resolved)[0]
    assert "z==3" in bundle.resolved_problems(["x==1", "y==2", "z==3"], resolved)[0]
    assert bundle.resolved_problems(["x==1", "y==2"], resolved.replace("sha256:bb", "")) == [
        "the index gives no hash of y==2"
    ]


def test_bundle_includes_torch_and_the_cuda_libraries() -> None:
    pins = bundle.carried_pins()
    carried = {bundle.normal(pin.partition("==")[0]) for pin in pins}
    assert {"torch", "triton", "nvidia-cudnn-cu13", "nvidia-nccl-cu13", "vllm", "ray", "deepspeed"} <= carried
    assert "vllm==0.36.0" in pins and "torch==2.14.0" in pins and "pycosat" not in carried
