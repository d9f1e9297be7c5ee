"""Compares the GPU plans of PyTorch's CUDA build with those of the build in `.venv`."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import Any

from quorum.bench.gpu.stage import ROOT
from quorum.learner.model.layer_memory import LayerMemory
from scripts.model_table import MODELS, row

COMPARED = ("Qwen3.5-9B", "gpt-oss-20b", "Qwen3-30B-A3B", "Gemma 4 31B")
SECONDS = 900


def describe_plans() -> list[str]:
    """Return each model's row of the GPU guide's table, and its traced bytes per token at 32,768 tokens."""
    from transformers import AutoConfig

    lines = []
    for name in COMPARED:
        traced = LayerMemory(AutoConfig.for_model(**MODELS[name])).per_token("bfloat16", "cuda", 32_768)
        assert traced is not None, f"{name} cannot be traced"
        lines.append(f"{row(name).strip()} saved {sum(traced.saved):.0f} | peak {traced.peak:.0f} |")
    return lines


def compare_plans() -> dict[str, Any]:
    """Plan here and in `.venv`, which runs without the stand-in driver."""
    subprocess.run([ROOT / "scripts/setup.sh"], check=True, timeout=SECONDS)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("LD_")}
    command = [str(ROOT / ".venv/bin/python"), "-m", __name__]
    output = subprocess.check_output(command, env=environment, text=True, timeout=SECONDS)
    ours, theirs = describe_plans(), output.splitlines()
    problems = [f"CUDA build: {a} CPU build: {b}" for a, b in zip(ours, theirs, strict=True) if a != b]
    return {"plans": ours, "problems": problems}


if __name__ == "__main__":
    sys.stdout.write("\n".join(describe_plans()))
