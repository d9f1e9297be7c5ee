"""Formats the machine-readable last line that benchmarks and similar commands print: `RESULT {json}`."""

from __future__ import annotations

import json
import os
import platform
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path

from .terminal import print_escaped

SCHEMA = 1
"""Version number of the JSON format that follows the word RESULT."""
_PACKAGES = ("torch", "vllm", "ray", "deepspeed", "transformers", "trl")


def describe_machine() -> str:
    """Describe this machine in one line: core count, memory, CPU model and the number of NVIDIA GPUs, if any."""
    info = Path("/proc/cpuinfo")
    models = [line.partition(":")[2].strip() for line in info.read_text().splitlines() if "model name" in line]
    gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    words = f"{os.cpu_count()} cores, {gib:.0f} GiB, {models[0] if models else platform.machine()}"
    gpus = sorted(Path("/proc/driver/nvidia/gpus").glob("*")) if Path("/proc/driver/nvidia/gpus").is_dir() else []
    return f"{words}, {len(gpus)} NVIDIA GPUs" if gpus else words


def versions() -> dict[str, str]:
    """Return the versions of Python and the main training libraries. Libraries that are not installed are omitted."""
    found = {"python": platform.python_version()}
    for name in _PACKAGES:
        try:
            found[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            continue
    return found


def result_line(bench: str, values: Mapping[str, object], *, seed: int, repeats: int) -> str:
    """Format measurements as `RESULT {json}`, adding the machine, library versions, seed and number of repeats."""
    fields = {"bench": bench, "schema": SCHEMA, "machine": describe_machine(), "versions": versions(), "seed": seed}
    rounded = {name: round(value, 4) if isinstance(value, float) else value for name, value in values.items()}
    return "RESULT " + json.dumps(fields | {"repeats": repeats} | rounded)


def print_result_line(bench: str, figures: Mapping[str, object], *, seed: int = 0, repeats: int = 1) -> None:
    """Print measurements (`figures`) as one machine-readable line, `RESULT {json}`. `bench` names the benchmark."""
    print_escaped(result_line(bench, figures, seed=seed, repeats=repeats), flush=True)
