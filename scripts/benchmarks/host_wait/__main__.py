"""Measure how long the GPUs of a large run would wait for the host: `python -m scripts.benchmarks.host_wait`.

The real driver, Ray, voting workers and write-ahead log run the batch of a job with up to 256 GPUs. The GPU times are
simulated. Networks, shared disks, evaluations and the audit are left out, and would add waiting.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import time
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

import quorum
from quorum.bench.harness import folder
from quorum.bench.models import save_shape
from quorum.bench.results import BenchResult
from quorum.orchestration.planning.fit_suggestions import Hardware
from quorum.orchestration.planning.shape import DEVICES
from quorum.orchestration.setup.machine import Machine
from quorum.orchestration.setup.resolve import resolve
from quorum.registry import Entry
from quorum.rollout.engines import ENGINES
from quorum.rollout.engines.fake import FakeOptions

from . import workload
from .clock import KINDS, Clock
from .stand_ins import PacedEngine, open_actors
from .workload import JOBS, Job

ROOT = Path(__file__).resolve().parents[3]
MAX_FOREIGN_SHARE = 0.1
"""The largest fraction of the measured steps in which the core may run other programs."""


class Mark(NamedTuple):
    """The clock's readings at the end of a step."""

    seconds: float
    cpu_seconds: dict[str, float]
    foreign_seconds: float
    wall_seconds: float


def settings_of(job: Job, root: Path) -> list[str]:
    """Return the job's settings. Only the voting workers and the buckets are left to Quorum, as on the job's GPUs."""
    prompts = workload.write_prompts(root / "prompts.jsonl")
    shared = [
        f"data.train.0.path={prompts}",
        f"rollout.prompts_per_step={job.num_prompts}",
        f"rollout.completions_per_prompt={workload.COMPLETIONS}",
        f"rollout.max_completion_tokens={workload.MAX_TOKENS}",
        f"learner.updates_per_step={workload.UPDATES}",
        "evaluation.data=[]",
    ]
    save_shape(root / "shape", job.shape)
    machine = Machine.of(Hardware(gpus=job.num_gpus, gpu_bytes=80e9, device=DEVICES["h100"]))
    layout = [f"cluster.num_gpus={job.num_gpus}", f"rollout.tensor_parallel_size={job.num_gpus // job.num_samplers}"]
    on_gpus = resolve("auto", [*shared, *layout, f"model.path={root / 'shape'}"], machine).config
    return [
        *shared,
        f"voting.service.num_replicas={on_gpus.voting.service.num_replicas}",
        f"sync.bucket_mib={on_gpus.sync.bucket_mib}",
        f"model.path={workload.write_model(root / 'model')}",
        "rollout.engine.name=paced",
        "report.audit=false",
    ]


def run_steps(job: Job, root: Path, overrides: list[str]) -> list[Mark]:
    """Train on one core, and return the clock's readings after each step."""
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    os.environ["PYTHONPATH"] = str(ROOT)  # The hosting actors import this package.
    ENGINES["paced"] = Entry(PacedEngine, FakeOptions)
    clock = Clock(root / "clock")
    shares = {"OtherRanks": 1 / (job.num_gpus - 1), "AllSamplers": 1 / job.num_samplers, "raylet": 0.0}
    multiprocessing.get_context("fork").Process(target=clock.run, args=(os.getpid(), shares), daemon=True).start()
    settings = settings_of(job, root)
    marks: list[Mark] = []

    def mark(_: object) -> None:
        cpu_seconds = clock.cpu_seconds() | {"driver": time.thread_time()}
        marks.append(Mark(clock.now(), cpu_seconds, clock.foreign_seconds(), time.monotonic()))

    open_stack = partial(open_actors, job, root / "clock")
    settings += [f"run.dir={root / 'run'}", *overrides]
    quorum.train(None, settings, live=False, open_stack=open_stack, callbacks=[mark])
    return marks


def main() -> None:
    """Run the benchmark, and print each kind of process's CPU time and the RESULT line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", choices=["7b", "1.5b"], default="7b")
    parser.add_argument("--gpus", type=int, choices=[8, 64, 256], default=256)
    parser.add_argument("--steps", type=int, choices=range(1, 100), default=2, metavar="N", help="after one warm-up")
    parser.add_argument("overrides", nargs="*", help="settings, as section.name=value")
    options = parser.parse_args()
    job = JOBS[options.model, options.gpus]
    with folder() as root:
        marks = run_steps(job, root, [f"run.num_steps={options.steps + 1}", *options.overrides])
    foreign_seconds = marks[-1].foreign_seconds - marks[0].foreign_seconds
    foreign_share = foreign_seconds / (marks[-1].wall_seconds - marks[0].wall_seconds)
    if foreign_share > MAX_FOREIGN_SHARE:
        raise SystemExit(
            f"Other programs took {foreign_share:.0%} of the benchmark's core, which hides waiting. The limit is "
            f"{MAX_FOREIGN_SHARE:.0%}. Stop them, or choose a free core with taskset."
        )
    wait = median(after.seconds - before.seconds - job.rollout_seconds for before, after in pairwise(marks))
    cpu_seconds = {kind: (marks[-1].cpu_seconds[kind] - marks[0].cpu_seconds[kind]) / options.steps for kind in KINDS}
    print("CPU seconds per step:", ", ".join(f"{kind} {seconds:.2f}" for kind, seconds in cpu_seconds.items()))
    figures = {
        "host_wait_seconds": wait,
        "host_wait_share": wait / (wait + job.gpu_seconds),
        "driver_seconds_per_group": cpu_seconds["driver"] / job.num_prompts,
        "simulated_gpu_seconds": job.gpu_seconds,
    }
    sizes = {"model": options.model, "gpus": options.gpus}
    print(BenchResult("host_wait", figures, seed=0, repeats=options.steps, workload=sizes))


if __name__ == "__main__":
    main()
