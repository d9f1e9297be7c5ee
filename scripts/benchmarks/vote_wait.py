"""Measure how long a step waits for its vote on prose: `python -m scripts.benchmarks.vote_wait GSM8K.jsonl`.

The real driver, Ray and voting workers get 64 groups of 16 completions, which end evenly over 3 s of simulated
generation. The texts are GSM8K's worked solutions without their final marks. Each group has similar answers.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

import quorum
from quorum.bench.harness import folder
from quorum.bench.results import BenchResult
from quorum.registry import Entry
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines import ENGINES
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.types import GroupRequest

ROOT = Path(__file__).resolve().parents[2]
NUM_PROMPTS, GROUP_SIZE = 64, 16
GENERATION_SECONDS = 3.0


class ProseOptions(FakeOptions):
    """Options of `ProseEngine`."""

    solutions: str = ""
    """The path of GSM8K's JSONL file."""
    seconds: float = GENERATION_SECONDS


class ProseEngine(FakeEngine):
    """Returns one worked solution per completion, at a random time."""

    def __init__(self, settings: SamplerSettings, options: ProseOptions) -> None:
        super().__init__(settings, options)
        self._seconds = options.seconds
        self._texts = read_solutions(Path(options.solutions))

    def _create_completion(self, request: GroupRequest, index: int, version: int) -> Any:
        repeat, place = divmod(request.key.group_id, NUM_PROMPTS)
        text = self._texts[place * GROUP_SIZE + index] + " " * repeat  # No cache can serve a repeated text.
        running = super()._create_completion(request, index, version)
        running.whole = replace(running.whole, text=text)
        running.seconds = self._seconds * random.Random(request.seed + index).random()
        return running


ENGINES["prose"] = Entry(ProseEngine, ProseOptions)


def read_solutions(path: Path) -> list[str]:
    """Return a step's texts without calculator notes, in the order of their final answers."""
    lines = path.read_text(encoding="utf-8").splitlines()[: NUM_PROMPTS * GROUP_SIZE]
    solutions = [json.loads(line)["answer"].split("####") for line in lines]
    solutions.sort(key=lambda parts: parts[1])
    return [re.sub(r"<<.*?>>", "", text).strip() for text, _ in solutions]


def main() -> None:
    """Run the benchmark, and print the RESULT line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("solutions", type=Path, help="GSM8K's test or training file")
    parser.add_argument("--steps", type=int, default=5, help="after one warm-up")
    parser.add_argument("--scale", type=int, default=1, help="multiplies the groups and the time of generation")
    parser.add_argument("overrides", nargs="*", help="settings, as section.name=value")
    options = parser.parse_intermixed_args()
    os.environ["PYTHONPATH"] = str(ROOT)  # The workers import this module.
    num_prompts, seconds = options.scale * NUM_PROMPTS, options.scale * GENERATION_SECONDS
    steps: list[Any] = []
    with folder() as root:
        prompts = root / "prompts.jsonl"
        prompts.write_text("".join(json.dumps({"prompt": f"Calculate {n} + 2."}) + "\n" for n in range(num_prompts)))
        settings = [
            f"run.dir={root / 'run'}",
            "run.mode=rollout_only",
            f"run.num_steps={options.steps + 1}",
            "run.plugins=[scripts.benchmarks.vote_wait]",
            f"model.path={ROOT / 'data/demo/guessing'}",
            f"data.train.0.path={prompts}",
            "data.max_prompt_tokens=24",
            "rollout.engine.name=prose",
            f"rollout.engine.options={{solutions: {options.solutions.absolute()}, seconds: {seconds}}}",
            f"rollout.prompts_per_step={num_prompts}",
            f"rollout.completions_per_prompt={GROUP_SIZE}",
            "rollout.max_completion_tokens=24",
            "rollout.num_samplers=1",
            "report.audit=false",
        ]
        quorum.train(None, [*settings, *options.overrides], live=False, callbacks=[steps.append])
    rows = [step.metrics for step in steps[1:]]
    figures = {
        "vote_seconds": median(row["time/vote_seconds"] for row in rows),
        "seconds_after_generation": median(row["time/step_seconds"] for row in rows) - seconds,
        "voting_workers": rows[-1]["vote/num_replicas"],
    }
    print(BenchResult("vote_wait", figures, seed=0, repeats=options.steps))


if __name__ == "__main__":
    main()
