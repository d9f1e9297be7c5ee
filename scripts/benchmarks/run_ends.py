"""Time the start and the end of a real run: `python -m scripts.benchmarks.run_ends MODEL DATA`.

The run takes one small step at a learning rate of 0. Both evaluations therefore tie, and `--export best` selects the
earlier model.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil

from quorum.bench.harness import folder
from quorum.bench.results import BenchResult
from quorum.orchestration.records.selection_record import read_selection
from quorum.orchestration.records.start_times import read_start

RUN_SECONDS = 900.0
SETTINGS = (
    "run.num_steps=1",
    "run.max_empty_steps=9",
    "rollout.prompts_per_step=2",
    "rollout.completions_per_prompt=2",
    "rollout.max_completion_tokens=8",
    "voting.truncated=vote",
    "voting.extractor=text",
    "voting.equivalence=exact",
    "voting.elect.tie=seeded",
    "learner.learning_rate=0",
    "learner.skip.enabled=false",
    "learner.skip.zero_gradient=false",
    "evaluation.max_prompts=10",
    "evaluation.completions_per_prompt=2",
    "evaluation.greedy=never",
    "guard.on_alarm=[]",
    "checkpoint.best_metric=eval/agreement_mean",
)
PROCESSES = {"engine_host_seconds": "engine_host", "engine_core_seconds": "EngineCore"}
"""The timed processes, each with a part of its command line. The host imports vLLM and forks the core."""


def watch_start(driver: psutil.Popen) -> dict[str, float]:
    """Return the seconds from the driver's start to that of each of `PROCESSES`."""
    seconds: dict[str, float] = {}
    deadline = time.monotonic() + RUN_SECONDS
    while len(seconds) < len(PROCESSES) and driver.poll() is None and time.monotonic() < deadline:
        time.sleep(1.0)
        with suppress(psutil.NoSuchProcess):
            for child in driver.children(recursive=True):
                for name, word in PROCESSES.items():
                    if word in " ".join(child.cmdline()):
                        seconds.setdefault(name, child.create_time() - driver.create_time())
    return seconds


def time_export(run: Path) -> float:
    """Return the seconds from the last evaluation's stored completions to the finished `model/`."""
    evaluated = max(file.stat().st_mtime for file in run.glob("groups/eval-*.parquet"))
    return (run / "model").stat().st_ctime - evaluated


def main() -> None:
    """Run the benchmark, and print the RESULT line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("data")
    parser.add_argument("--export", choices=["last", "best"], default="last")
    options = parser.parse_args()
    with folder() as root:
        run = root / "run"
        command = [sys.executable, "-m", "quorum", "train", "--model", options.model, "--data", options.data]
        command += [f"run.dir={run}", f"checkpoint.export={options.export}", *SETTINGS]
        with psutil.Popen(command, stdout=subprocess.DEVNULL) as driver:
            figures = watch_start(driver)
            if code := driver.wait(RUN_SECONDS):
                raise SystemExit(f"The run ended with exit code {code}. Its output above has the cause.")
        selection = read_selection(run)
        figures |= {"export_seconds": time_export(run), "exported_step": selection.step if selection else 1}
        figures |= {f"{phase} seconds".replace(" ", "_"): took for phase, took in read_start(run)["phases"].items()}
    print(BenchResult("run_ends", figures, seed=0, repeats=1, workload={"export": options.export}))


if __name__ == "__main__":
    main()
