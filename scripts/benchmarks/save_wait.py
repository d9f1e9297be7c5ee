"""Measure how long a save blocks a learner: `python -m scripts.benchmarks.save_wait MODEL`.

One real rank makes a short update in float32, and then saves a model folder in bfloat16 and a checkpoint
several times. The checkpoint's copy blocks only if the next update comes before it has ended.
"""

from __future__ import annotations

import argparse
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from quorum.bench.components.learn import open_rank
from quorum.bench.harness import folder, learner_config
from quorum.bench.models import SyntheticBatch
from quorum.bench.results import BenchResult
from quorum.learner.checkpoint import clear_staging
from quorum.learner.rank import Rank
from quorum.orchestration.cluster.diagnostics import usable_cores


def seconds_of(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def time_save(rank: Rank, root: Path) -> dict[str, float]:
    """Save once below `root`, and return the seconds of each stage."""
    model, checkpoint = str(root / "model"), str(root / "checkpoint")
    clear_staging(Path(checkpoint))
    seconds = {
        "model_blocking_seconds": seconds_of(lambda: rank.begin_export(model)),
        "checkpoint_blocking_seconds": seconds_of(lambda: rank.save(checkpoint, {})),
        "copy_before_update_seconds": seconds_of(rank._await_checkpoint_copy),
        "model_background_seconds": seconds_of(lambda: rank.finish_export(model)),
        "checkpoint_background_seconds": seconds_of(lambda: rank.write_saved(checkpoint)),
    }
    shutil.rmtree(root)
    return {"blocking_seconds": seconds["model_blocking_seconds"] + seconds["checkpoint_blocking_seconds"], **seconds}


def main() -> None:
    """Run the benchmark, and print each save's stages and the RESULT line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", type=Path, help="a Hub name or a directory")
    parser.add_argument("--repeats", type=int, default=3, help="saves after the first one")
    options = parser.parse_args()
    config = learner_config(options.model, cores=usable_cores(), rollout={"dtype": "bfloat16"}, precision="float32")
    rank, plan, groups = open_rank(config, SyntheticBatch(prompts=1, k=2, tokens=8), "cpu")
    rank.step(plan, groups)
    saves = []
    with folder() as root:
        for _ in range(1 + options.repeats):
            saves.append(time_save(rank, root / "save"))
            print(", ".join(f"{name} {seconds:.2f}" for name, seconds in saves[-1].items()), flush=True)
    figures = {name: median(save[name] for save in saves[1:]) for name in saves[0]}
    print(BenchResult("save_wait", figures, seed=0, repeats=options.repeats))


if __name__ == "__main__":
    main()
