"""Demo prompts with their answers, as plain rows that a test can write, corrupt and write again."""

from __future__ import annotations

import json
from pathlib import Path

from quorum.configs.load import load_config
from quorum.data.sources.reasoning_gym_source import generate_rows


def demo_rows(*, seed: int, size: int) -> list[dict[str, str]]:
    """Return {prompt, answer} rows of the demo's task."""
    source = load_config("demo").data.train[0].model_copy(update={"size": size, "seed": seed})
    return [{"prompt": row["question"], "answer": row["answer"]} for row in generate_rows(source)]


def write_data(directory: Path, *, corrupted: bool = False, num_train: int = 512, num_held_out: int = 100) -> Path:
    """Write train.jsonl and test.jsonl with demo prompts. In corrupted files, every ground-truth answer is wrong."""
    directory.mkdir(exist_ok=True)
    wrong = {"answer": "-1"} if corrupted else {}
    for name, seed, size in (("train", 11, num_train), ("test", 12, num_held_out)):
        lines = [json.dumps(row | wrong) + "\n" for row in demo_rows(seed=seed, size=size)]
        (directory / f"{name}.jsonl").write_text("".join(lines), encoding="utf-8")
    return directory
