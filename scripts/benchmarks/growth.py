"""Measure how the memory and time of commands grow with their input: `python -m scripts.benchmarks.growth`.

Each command runs in a separate process, once on a small input and once on an input 100 times as large. For commands
that read a run, the large input is made by repeating a short run's steps under later step numbers.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from quorum.bench.harness import folder
from quorum.bench.results import BenchResult
from quorum.bench.simulated import SimulatedLearner, simulated_run
from quorum.data.prepare.write import Example, content_keys, write_prepared

MODEL = Path(__file__).parents[2] / "data/demo/base"
STEPS, GROUPS = 50, 64
"""The number of steps, and of prompts per step, in the small training run that the measured commands read."""
PROMPTS, TEST_PROMPTS = 10_000, 500
LONG_STEPS, LONG_GROUPS = 1000, 4
"""The number of steps, and of prompts per step, in a long training run with small batches.

This run is the input for commands that read only a run's metrics and vote results, and not its completions.
"""
PAGE = (
    "import sys; from pathlib import Path; from quorum.analysis.inspect.index import RunIndex, Selection; "
    "from quorum.analysis.inspect.pages import list_page; "
    "list_page(RunIndex(Path(sys.argv[1])), Selection())"
)
SPAN = (
    "import sys; from quorum.orchestration.records.jsonl import read_ledger; "
    "assert read_ledger(sys.argv[1], range(500, 510))"
)
# A launcher that reports a command's CPU time and peak memory. It must be a small process, because Linux counts the
# memory of the launching process towards the command's peak.
_MEASURE = """
import resource, subprocess, sys
code = subprocess.call(sys.argv[1:], stdout=subprocess.DEVNULL)
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(used.ru_utime + used.ru_stime, used.ru_maxrss / 1024)
sys.exit(code)
"""
LIMIT_SECONDS = 3600.0


def main() -> None:
    """Run the measurements, and print a table and the RESULT line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=list(ROWS), nargs="*", default=list(ROWS))
    parser.add_argument("--times", type=int, default=100)
    options = parser.parse_args()
    figures: dict[str, float] = {}
    for name in options.only:
        with folder() as root:
            (seconds, size), (more_seconds, more) = (
                _measure_command(ROWS[name](root, times)) for times in (1, options.times)
            )
        used = f"{seconds:6.1f} s {size:6.0f} MB   {more_seconds:6.1f} s {more:6.0f} MB"
        print(f"{name:24} {used}   {more / size:4.1f}", flush=True)
        figures[f"{name.replace(' ', '_')}_memory_ratio"] = more / size
    print(BenchResult("growth", figures, seed=0, repeats=1, workload={"times": options.times}))


def _measure_command(words: Sequence[str]) -> tuple[float, float]:
    """Run Python with the arguments `words`, and return its CPU time in seconds and its peak memory in MB.

    The CPU time includes child processes. The peak memory is that of the largest single process.
    """
    command = [sys.executable, "-S", "-c", _MEASURE, sys.executable, *words]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=LIMIT_SECONDS)
    seconds, megabytes = map(float, done.stdout.split())
    return seconds, megabytes


# ---- Data


def _sentences(count: int, seed: int = 0) -> list[str]:
    chance = random.Random(seed)
    words = ["".join(chance.choices("aeioubcdlmnrst", k=chance.randint(2, 8))) for _ in range(5000)]
    return [" ".join(chance.choices(words, k=chance.randint(10, 30))) + "?" for _ in range(count)]


def _sums(count: int) -> list[str]:
    chance = random.Random(count)
    return [f"What is {chance.randrange(10**5)} + {chance.randrange(10**5)}? Think first." for _ in range(count)]


def _rows(path: Path, texts: Sequence[str]) -> str:
    path.write_text("".join(json.dumps({"prompt": text, "answer": "7"}) + "\n" for text in texts))
    return f"data.train=[{{path: {path}}}]"


def _dry_run(root: Path, times: int) -> list[str]:
    rows = _rows(root / f"{times}.jsonl", [f"{n} + {7 * n % 1009}" for n in range(PROMPTS * times)])
    words = [f"run.dir={root / 'run'}", f"model.path={MODEL}", rows, "evaluation.data=[]"]
    return ["-m", "quorum", "train", "demo", *words, "--dry-run"]


def _prepared(path: Path, texts: Sequence[str]) -> str:
    write_prepared(path, [Example(k, t, "made", "7") for k, t in zip(content_keys(texts), texts, strict=True)], {})
    return str(path)


def _report(texts: Callable[[int], list[str]], root: Path, times: int) -> list[str]:
    train = _prepared(root / f"train-{times}.parquet", texts(PROMPTS * times))
    test = _prepared(root / f"test-{times}.parquet", _sentences(TEST_PROMPTS, 1))
    return ["-m", "quorum", "data", "report", train, "--against", test]


def _subset(root: Path, times: int) -> list[str]:
    train = _prepared(root / f"train-{times}.parquet", _sentences(PROMPTS * times))
    return ["-m", "quorum", "data", "subset", train, "--out", str(root / f"part-{times}.parquet"), "--share", "0.5"]


# ---- Runs


def _long_run_command(words: Sequence[str], root: Path, times: int) -> list[str]:
    """Create a long training run, and return the command-line arguments `words` with the run's path appended.

    The long run is built by repeating the steps of a short simulated run `times` times.
    """
    run = _short_run(root)
    if times > 1:
        run = _repeated(run, times, GROUPS)
        for file in sorted((run / "groups").glob("step-*.parquet")):
            step, rest = file.name.removeprefix("step-").split(".", 1)
            for time in range(1, times):
                os.link(file, file.with_name(f"step-{int(step) + time * STEPS:06d}.{rest}"))
    return [*words, str(run)]


def _many_steps_command(words: Sequence[str], root: Path, times: int) -> list[str]:
    """Create a training run with many small steps, and return the arguments `words` with its path appended."""
    return [*words, str(_repeated(_short_run(root), times * LONG_STEPS // STEPS, LONG_GROUPS))]


def _short_run(root: Path) -> Path:
    """Create the small run with simulated samplers, unless it exists already, and return its path."""
    run = root / "run"
    if not run.exists():
        words = (f"run.dir={run}", f"model.path={MODEL}", _rows(root / "prompts.jsonl", _sums(4096)))
        with simulated_run(SimulatedLearner(0.0), *words, f"rollout.prompts_per_step={GROUPS}") as loop:
            for _ in range(STEPS):
                loop.step()
            loop.log.flush()
    return run


def _repeated(run: Path, times: int, groups_per_step: int) -> Path:
    """Make a fake run that is `times` times as long as `run`, by repeating its metrics and vote results.

    The copy keeps the vote results of only `groups_per_step` prompts per step.
    """
    copy = run.with_name(f"run-{times}")
    shutil.copytree(run, copy)
    for name in ("metrics.jsonl", "ledger.jsonl"):
        rows = [json.loads(line) for line in (run / name).read_text().splitlines()]
        rows = [row for row in rows if row.get("group_id", 0) % GROUPS < groups_per_step]
        with (copy / name).open("w") as file:
            for later in range(0, times * STEPS, STEPS):
                for row in rows:
                    moved = {"step": row["step"] + later}
                    if "group_id" in row:
                        moved["group_id"] = row["group_id"] + later * GROUPS
                    file.write(json.dumps({**row, **moved}) + "\n")
    return copy


ROWS: dict[str, Callable[[Path, int], list[str]]] = {
    "dry run": _dry_run,
    "data report": partial(_report, _sentences),
    "data report of sums": partial(_report, _sums),
    "data subset": _subset,
    "vote": partial(_long_run_command, ("-m", "quorum", "vote")),
    "report": partial(_long_run_command, ("-m", "quorum", "report")),
    "inspect": partial(_long_run_command, ("-c", PAGE)),
    "report of steps": partial(_many_steps_command, ("-m", "quorum", "report")),
    "ledger of 10 steps": partial(_many_steps_command, ("-c", SPAN)),
}
"""The commands to measure, by name.

Each value is a function that creates the command's input at a given scale and returns the arguments for `python`.
"""

if __name__ == "__main__":
    main()
