"""The stage `cluster` of `make gpu-check`: Ray jobs with several ranks and samplers, even on a single GPU.

NCCL refuses two ranks on one GPU of one host. Nodes that share a GPU therefore get different values of NCCL_HOSTID, and
NCCL connects them by sockets. That tests neither NVLink nor speed.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from quorum.orchestration.cluster.gpus import visible_gpus
from quorum.orchestration.monitoring.display import LOG_FILE
from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import read_info
from quorum.rollout import watchdog

from ...errors import StageError
from ..results import Figures
from .faults import SMALL_ENGINE, kill_children
from .ray_nodes import RayNodes
from .run_figures import Row, failed_kernels, step_figures
from .stage import StageJob
from .workloads import TINY, Batch, pretrained_inputs

NUM_WORKERS = 4
"""Two ranks and two samplers, each of which needs a GPU."""
CPUS_PER_WORKER = 8
WAIT_SECONDS, POLL_SECONDS = 600.0, 1.0
BATCH = Batch(16, 8, 256, 4)
_NO_EXTRAS = ("evaluation.data=[]", "report.tensorboard=false", "report.audit=false", "sync.verify_every=1")
_ON_LOOPBACK = {"NCCL_SOCKET_IFNAME": "lo", "GLOO_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}
_SHARING_A_GPU = (
    "rollout.engine.options.gpu_memory_utilization=0.1",
    f"rollout.engine.options.kv_cache_memory_bytes={2**30}",
    "learner.max_tokens_per_micro_batch=4096",
)


def train_on_cluster(job: StageJob) -> Figures:
    """Scale, disturb, stop and resume a toy job. Then train in the default layout for two GPUs."""
    num_gpus = len(visible_gpus()) if job.device == "cuda" else 0
    with RayNodes.open(_ON_LOOPBACK) as cluster:
        _add_nodes(cluster, num_gpus)
        figures = {"num_gpus": min(num_gpus, NUM_WORKERS), **_run_toy_job(job, cluster)}
        job.save(figures)
        default = _run_default_job(job, cluster, shares_gpu=0 < num_gpus < NUM_WORKERS)
    return figures | {f"default_{name}": value for name, value in default.items()}


def _add_nodes(cluster: RayNodes, num_gpus: int) -> None:
    """Start a head, and either one node with enough GPUs or one node for each worker."""
    cluster.add_node(0)
    if num_gpus >= NUM_WORKERS:
        cluster.add_node(NUM_WORKERS * CPUS_PER_WORKER, NUM_WORKERS)
        return
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    names = visible.split(",") if visible else list(map(str, range(num_gpus)))
    for index in range(NUM_WORKERS):
        place = {"NCCL_HOSTID": f"node{index}", "CUDA_VISIBLE_DEVICES": names[index % num_gpus]} if num_gpus else {}
        cluster.add_node(CPUS_PER_WORKER, min(1, num_gpus), place)


def _run_toy_job(job: StageJob, cluster: RayNodes) -> Figures:
    run = job.run_dir
    layout = (f"cluster.device={job.device}", "cluster.colocate=false", "rollout.num_samplers=1", "learner.num_ranks=2")
    work = ("run.num_steps=100000", "rollout.prompts_per_step=8", "voting.equivalence=exact", "guard.on_alarm=[]")
    low_rate = "learner.learning_rate=1e-6"  # A toy model that has learned its task would give no gradient.
    on_gpu = SMALL_ENGINE if job.device == "cuda" else ()
    _submit(cluster, run, "guessing", *layout, *work, low_rate, *on_gpu, "--no-wait")
    _wait(run, "its first step", bool)
    _quorum(cluster, "scale", run.name, "--samplers=2")
    _wait(run, "a step with two samplers", lambda rows: rows[-1]["rollout/num_samplers"] == 2)
    _kill_newest_engine(cluster)
    _wait(run, "a step after the loss of an engine", _count_lost)
    _quorum(cluster, "stop", run.name)
    saved_steps = max(checkpoint_steps(run))
    _quorum(cluster, "resume", run.name, "--no-wait")
    _wait(run, "a step after the resume", lambda rows: len(rows) > saved_steps)
    _quorum(cluster, "stop", run.name)
    rows = _steps(run)
    return {
        **_figures(run),
        "killed_samplers": _count_lost(rows),
        "steps_after_resume": len(rows) - saved_steps,
        "num_transport_warnings": (run / LOG_FILE).read_text().count("set sync.backend=gloo"),
    }


def _run_default_job(job: StageJob, cluster: RayNodes, *, shares_gpu: bool) -> Figures:
    run = job.root / "default"
    model, data = map(_for_nodes, pretrained_inputs(job))
    batch = TINY.batch if job.is_tiny else BATCH
    on_cpus = ("cluster.device=cpu", "rollout.num_samplers=2", "learner.num_ranks=2")
    layout = ("--gpus=2",) if job.device == "cuda" else on_cpus
    memory = _SHARING_A_GPU if shares_gpu else ()
    try:
        _submit(
            cluster, run, f"--model={model}", f"--data={data}", "run.num_steps=3", *batch.overrides, *layout, *memory
        )
    finally:
        for log in run.glob(LOG_FILE):
            shutil.copy(log, job.logs / f"default-{LOG_FILE}")
    config = stored_config(run)
    return {
        **_figures(run),
        "num_ranks": config.learner.num_ranks,
        "is_colocated": config.cluster.colocate,
        "num_exported_weight_files": len(list(run.glob("model/*.safetensors"))),
    }


def _for_nodes(name: str) -> str:
    """Return the absolute path of a local file or folder, or a Hub name as it is."""
    return os.path.abspath(name) if os.path.exists(name) else name


def _figures(run: Path) -> Figures:
    log = (run / LOG_FILE).read_text()
    return {
        **step_figures(_steps(run)),
        "num_gradient_checks": log.count("The gradient check passed"),
        "num_failed_kernels": len(failed_kernels(log)),
        "unplanned_restarts": read_info(run).restarts,
    }


def _submit(cluster: RayNodes, run: Path, *arguments: str) -> None:
    _quorum(cluster, "submit", *arguments, *_NO_EXTRAS, f"run.dir={run}", "--working-dir=none", "--retries=0")


def _quorum(cluster: RayNodes, *arguments: str) -> None:
    print("quorum", *arguments, flush=True)
    command = [sys.executable, "-m", "quorum", *arguments]
    subprocess.run(command, env=cluster.env, check=True, timeout=2 * WAIT_SECONDS)


def _steps(run: Path) -> list[Row]:
    rows = read_metrics(run).to_pylist() if (run / LOG_FILE).is_file() else []
    return [row for row in rows if row.get("time/step_seconds") is not None]


def _count_lost(rows: Sequence[Row]) -> int:
    return int(sum(row["rollout/num_lost"] for row in rows))


def _wait(run: Path, event: str, has_happened: Callable[[Sequence[Row]], object]) -> None:
    """Wait until the run's steps show `event`. Raise StageError if the run fails or takes too long."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not has_happened(_steps(run)):
        has_failed = (run / LOG_FILE).is_file() and read_info(run).state == "failed"
        if has_failed or time.monotonic() > deadline:
            raise StageError(f"The job did not reach {event}. See {LOG_FILE} among the stage's logs.")
        time.sleep(POLL_SECONDS)


def _kill_newest_engine(cluster: RayNodes) -> None:
    import psutil

    pids = {pid for mark in cluster.marks.values() for pid in watchdog.marked(mark)}
    processes = psutil.process_iter(["cmdline", "create_time"])
    samplers = [one for one in processes if one.pid in pids and "ray::Sampler" in str(one.info["cmdline"])]
    kill_children(max(samplers, key=lambda one: one.info["create_time"]).pid)
