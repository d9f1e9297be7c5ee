"""Install the pinned training dependencies (the "stack"), for `quorum install` and `make setup`.

This module runs before any dependency exists, so it uses only the standard library. It installs the lock file without
dependency resolution. It prefers uv, which is much faster, and falls back to pip.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.metadata import distributions
from pathlib import Path

REQUIREMENTS = Path(__file__).parent / "requirements"
LOCKS = {"cpu": "cpu.lock", "cuda": "gpu.lock"}
GIGABYTES = {"cpu": 4, "cuda": 9}
"""Approximate disk space in GB that the CPU and the CUDA dependencies need."""
TORCH_INDEX = "https://download.pytorch.org/whl/cpu"
"""The package index with PyTorch's CPU builds. It is used for torch if the configured indexes have no CPU build."""
LEFT_OUT = ("pycosat",)
"""Packages in the lock file that are not installed.

pycosat needs a C compiler, and only one reasoning-gym task uses it.
"""
OTHER_BUILD = {"cpu": "vllm", "cuda": "vllm-cpu"}
"""The vLLM package to uninstall for each device, because it is built for the other device.

The CPU and CUDA builds of vLLM overwrite each other's files.
"""
BUILD_TOOLS = ("pip", "setuptools", "wheel")
STEP_SECONDS = 3600.0
CONSTRAINTS = ("PIP_CONSTRAINT", "PIP_BUILD_CONSTRAINT", "UV_CONSTRAINT", "UV_BUILD_CONSTRAINT", "UV_OVERRIDE")
"""Environment variables that are hidden from the installer, because they could override the pinned versions.

NVIDIA's PyTorch images set such constraints, for example.
"""
NOTHING_COMPILED = {"DS_BUILD_OPS": "0", "CUDA_VISIBLE_DEVICES": ""}
"""Environment variables that keep DeepSpeed from compiling its operators during installation.

The variables also hide the GPUs, because DeepSpeed's installer requires a CUDA toolkit if it finds a GPU.
"""
_PIP = (sys.executable, "-P", "-m", "pip", "-qq", "--disable-pip-version-check")
# The pip setting that corresponds to each uv variable. uv does not read pip's configuration.
_FOR_UV = {"UV_INDEX_URL": "index-url", "UV_EXTRA_INDEX_URL": "extra-index-url", "UV_FIND_LINKS": "find-links"}
_WARM_UP_IMPORTS = "import datasets, ray, vllm.v1.engine.async_llm, vllm.v1.worker.{device}_worker"


class InstallError(Exception):
    """An installation step failed. The message includes the installer's error."""


@dataclass(frozen=True, slots=True)
class Change:
    """A package whose installed version differs from the pinned one."""

    name: str
    before: str | None
    after: str | None
    """The pinned version, or None if the package will be removed."""


def pins(device: str) -> dict[str, str]:
    """Return the pinned version of each training dependency for the device "cpu" or "cuda"."""
    lines = (REQUIREMENTS / LOCKS[device]).read_text(encoding="utf-8").splitlines()
    found = dict(line.split("==", 1) for line in lines if "==" in line and not line.startswith("#"))
    return {name: version for name, version in found.items() if name not in LEFT_OUT}


def changes(device: str) -> list[Change]:
    """Return the changes that installing the pinned dependencies for `device` would make to this environment."""
    there = {_normalize_name(one.metadata["Name"]): one.version for one in distributions() if one.metadata["Name"]}
    wanted: dict[str, str | None] = {OTHER_BUILD[device]: None, **pins(device)}
    return [
        Change(name, there.get(_normalize_name(name)), version)
        for name, version in wanted.items()
        if there.get(_normalize_name(name)) != version
    ]


def install(device: str) -> Iterator[str]:
    """Install the pinned dependencies for `device`, yielding a description of each step before it starts.

    Raises:
        InstallError: A package could not be installed.
    """
    wanted = pins(device)
    sources = {line for line in (REQUIREMENTS / "sdists.txt").read_text().splitlines() if line and line[0] != "#"}
    yield "Installing build tools"
    if OTHER_BUILD[device] in {change.name for change in changes(device)}:
        _pip("uninstall", "--yes", *OTHER_BUILD.values())
    _pip("install", *(f"{name}=={wanted[name]}" for name in BUILD_TOOLS if name in wanted))
    uv = _find_uv()
    yield "Installing torch, vLLM, Ray, transformers and their dependencies" + (
        "" if uv else " (uv is unavailable, so this takes several minutes)"
    )
    apart = {"torch"} if "+" in wanted["torch"] else set()
    torch = _start_background([*_PIP, "install", "--no-deps", f"torch=={wanted['torch']}"]) if apart else None
    _install_wheels(uv, [f"{n}=={v}" for n, v in wanted.items() if n not in sources | apart])
    if torch is not None and torch.wait(STEP_SECONDS):
        _pip("install", "--no-deps", "--index-url", TORCH_INDEX, f"torch=={wanted['torch']}")
    yield "Installing DeepSpeed and other source packages"
    compiling = _start_background(
        [sys.executable, "-P", "-c", _WARM_UP_IMPORTS.format(device="cpu" if device == "cpu" else "gpu")]
    )
    built = [f"{name}=={version}" for name, version in wanted.items() if name in sources]
    _pip("install", "--no-deps", "--no-build-isolation", *built)
    compiling.wait(STEP_SECONDS)


def environment() -> dict[str, str]:
    """Return the environment for pip and uv, without version constraints and with compilation disabled."""
    return {name: value for name, value in os.environ.items() if name not in CONSTRAINTS} | NOTHING_COMPILED


def _install_wheels(uv: str | None, wheels: Sequence[str]) -> None:
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as file:
        file.write("\n".join(wheels))
        file.flush()
        options = ["--no-deps", "--only-binary", ":all:", "--requirement", file.name]
        if uv is not None:
            words = [uv, "pip", "install", "--quiet", "--python", sys.executable]
            words += ["--index-strategy", "unsafe-best-match", *options]
            if subprocess.run(words, env=environment() | pips_indexes(), timeout=STEP_SECONDS).returncode == 0:
                return  # Otherwise uv has printed its error, and pip tries next.
        _pip("install", *options)


def _find_uv() -> str | None:
    """Install uv into this environment and return its path, or None if it cannot be installed."""
    version = pins("cpu")["uv"]
    words = [*_PIP, "install", "--only-binary", ":all:", f"uv=={version}"]
    done = subprocess.run(words, env=environment(), capture_output=True, timeout=STEP_SECONDS)
    uv = Path(sys.executable).with_name("uv")
    return str(uv) if done.returncode == 0 and uv.is_file() else None


def pips_indexes() -> dict[str, str]:
    """Return the package indexes in pip's configuration, as environment variables for uv."""
    found = {}
    for variable, setting in _FOR_UV.items():
        words = [sys.executable, "-P", "-m", "pip", "config", "get", f"global.{setting}"]
        value = subprocess.run(words, capture_output=True, text=True, timeout=60).stdout.split()
        if value and not os.environ.get(variable):
            found[variable] = ("," if setting == "find-links" else " ").join(value)
    return found


def _pip(*words: str) -> None:
    done = subprocess.run(
        [*_PIP, *words],
        env=environment(),
        stderr=subprocess.PIPE,
        text=True,
        timeout=STEP_SECONDS,
    )
    if done.returncode:
        lines = done.stderr.strip().splitlines() or ["no error message"]
        cause = (line for line in reversed(lines) if re.match(r"\s*(ERROR|[\w.]+(Error|Exception)): ", line))
        raise InstallError(f"pip could not install the pinned packages: {next(cause, lines[-1]).strip()}")


def _start_background(command: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start an optional installation step in the background. The installation succeeds even if this step fails.

    The command may write bytecode even if PYTHONDONTWRITEBYTECODE is set, because cached bytecode speeds up every run.
    """
    compiling = {name: value for name, value in environment().items() if name != "PYTHONDONTWRITEBYTECODE"}
    return subprocess.Popen(command, env=compiling, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def _normalize_name(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()
