"""The command line of a small `quorum bench run`."""

from __future__ import annotations

from pathlib import Path

from quorum.bench.models import write_prompts
from tests.support.integration.run_helpers import ROOT


def bench_arguments(folder: Path) -> list[str]:
    write_prompts(folder / "prompts.jsonl", 64, 0)
    return [
        *("bench", "run", "bench", f"model.path={ROOT / 'data/demo/base'}", f"run.dir={folder / 'runs/mine'}"),
        *(f"data.train.0.path={folder / 'prompts.jsonl'}", "run.mode=rollout_only", "rollout.engine.name=fake"),
        *("rollout.prompts_per_step=4", "rollout.max_completion_tokens=16", "voting.extractor=boxed"),
        *("--samplers", "1,2", "--steps", "2", "--json", str(folder / "result.json")),
        *("--chart", str(folder / "chart.html")),
    ]
