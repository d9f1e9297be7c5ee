"""Tests for `make gpu-check` that stop, resume and crash a training run."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

from quorum.configs.load import load_config
from quorum.orchestration.cluster.actors import ActorsRequest, RunActors, open_run_actors
from quorum.orchestration.cluster.gpus import Gpu, cuda_devices
from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.planning import gpu_budget
from quorum.orchestration.planning.fit_suggestions import Hardware, memory_shortfalls
from quorum.orchestration.planning.shape import make_shape
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.orchestration.records.run_dir import read_info
from quorum.rollout.handle import SamplerHandle

from ...api import train
from ...errors import Interrupted, ResourceError
from ...utils.signals import StopSignals
from ..models import SHAPES, prepare
from ..results import Figures
from .run_figures import Row, step_figures
from .stage import StageJob

CANDIDATES = ("qwen2.5-7b", "qwen2.5-3b", "qwen2.5-1.5b", "qwen2.5-0.5b")
"""The model architectures that the test run can use, from largest to smallest."""
NUM_STEPS = 3
POLL_SECONDS = 0.005
_TOY_RUN = (
    *("run.num_steps=5", "run.safe_mode=never", "rollout.num_samplers=1", "learner.num_ranks=1"),
    *("rollout.prompts_per_step=16", "voting.equivalence=exact", "evaluation.data=[]"),
    *("report.tensorboard=false", "report.audit=false"),
)
SMALL_ENGINE = (
    *("rollout.dtype=bfloat16", "learner.precision=bfloat16"),
    "rollout.engine.options.gpu_memory_utilization=0.05",
    f"rollout.engine.options.kv_cache_memory_bytes={2**28}",
    # The engine starts three times. Other stages test compilation and CUDA graphs, which slow down each start.
    "rollout.engine.options.enforce_eager=true",
)
"""The overrides with which the toy model trains in bfloat16 and needs little of a GPU."""


def settings(device: str, *, is_tiny: bool, is_wide: bool) -> list[str]:
    """Return the overrides that turn the preset `srt` into a short test run.

    By default, the sampler and the learner share one GPU. With `is_wide`, each of them gets two separate GPUs.
    Completions are short, so that a step takes seconds. To fill the GPU's memory anyway, the KV cache is sized for
    1,024 sequences of 4,096 tokens.

    The model has random weights and rarely repeats an answer, so votes end in ties. The first answer wins a tie, so
    that there is a label to train on.
    """
    width, prompts, k = 2 if is_wide else 1, *((4, 4) if is_tiny else (32, 32))
    return [
        *(f"cluster.device={device}", f"cluster.colocate={device == 'cuda' and not is_wide}"),
        *("cluster.cpus_per_sampler=1", "cluster.cpus_per_rank=1", f"learner.num_ranks={width}"),
        *("rollout.num_samplers=1", f"rollout.tensor_parallel_size={width}"),
        *(f"rollout.prompts_per_step={prompts}", f"rollout.completions_per_prompt={k}"),
        *("data.max_prompt_tokens=32", "data.prompt_suffix=", "rollout.max_completion_tokens=64"),
        f"rollout.max_model_len={128 if is_tiny else 4096}",
        *(
            "voting.extractor=last_number",
            "voting.equivalence=exact",
            "voting.elect.tie=first",
            "voting.truncated=vote",
        ),
        *(f"run.num_steps={NUM_STEPS}", "checkpoint.keep=1", "sync.verify_every=1", "deadlines.sync_seconds=60"),
        *("report.tensorboard=false", "report.audit=false", "run.safe_mode=never"),
    ]


def toy_settings(device: str) -> list[str]:
    """Return the overrides that turn the preset `guessing` into a short test run on one device."""
    on_gpu = ("cluster.colocate=true", *SMALL_ENGINE) if device == "cuda" else ()
    return [*_TOY_RUN, f"cluster.device={device}", *on_gpu]


def largest_shape(overrides: Sequence[str], gpu: Gpu, num_gpus: int) -> str:
    """Return the name of the largest test model that is estimated to fit on these GPUs with these `overrides`.

    Raises ResourceError if no model in `CANDIDATES` fits.
    """
    config = load_config("srt", overrides)
    hardware = Hardware(gpus=num_gpus, gpu_bytes=gpu.num_bytes or 0.0, host_bytes=gpu.host_bytes or float("inf"))
    for name in CANDIDATES:
        if not (problems := memory_shortfalls(config, make_shape(name, SHAPES[name]), hardware)):
            return name
    raise ResourceError(
        f"The smallest test model, {CANDIDATES[-1]}, does not fit on the GPU ({gpu.name}). {' '.join(problems)}"
    )


@dataclass
class Saboteur:
    """Injects one fault into a run, to test its recovery.

    A background thread polls the samplers. As soon as `is_due(sampler)` is true for one of them, the thread triggers
    the fault by calling `cause(sampler)`.
    """

    is_due: Callable[[SamplerHandle], bool]
    cause: Callable[[SamplerHandle], None]
    num_lost_samplers: int = 0
    _is_over: threading.Event = field(default_factory=threading.Event)

    @contextmanager
    def open_stack(self, request: ActorsRequest, signals: StopSignals) -> Iterator[RunActors]:
        """Start and provide the run's Ray actors, along with the thread that injects the fault."""
        with open_run_actors(request, signals) as actors:
            assert actors.pool is not None
            threading.Thread(target=self._watch, args=(actors.pool.samplers,), daemon=True).start()
            try:
                yield actors
            finally:
                self._is_over.set()
                self.num_lost_samplers = actors.pool.supervisor.num_lost

    def _watch(self, samplers: list[SamplerHandle]) -> None:
        while not self._is_over.wait(POLL_SECONDS):
            if (sampler := next(filter(self.is_due, list(samplers)), None)) is not None:
                self.cause(sampler)
                return


def _kill_engine(sampler: SamplerHandle) -> None:
    assert sampler.info is not None
    kill_children(sampler.info.pid)


def kill_children(sampler_pid: int) -> None:
    """Simulate a CUDA error or an out-of-memory kill: end a sampler's vLLM processes, but not its Ray actor."""
    import psutil

    for process in psutil.Process(sampler_pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            process.kill()


def gpu_fill(rows: Sequence[Row], gpu: Gpu) -> float:
    """Return the largest fraction of a GPU's memory that was in use during the steps `rows`, or 0 if it is unknown."""
    metrics = ("gpu/rollout_memory_bytes", "gpu/learn_memory_bytes")
    peak = max(row.get(metric) or 0.0 for row in rows for metric in metrics)
    return float(peak / gpu.num_bytes) if gpu.num_bytes else 0.0


def recover_toy_model(job: StageJob) -> Figures:
    """Inject the faults into a short run of the demo's model, which leaves nearly all GPU memory to other programs."""
    # So small an engine would stay awake. Recovery has more to do if it sleeps, as that of a large model does.
    with mock.patch.object(gpu_budget, "LEARNER_FACTOR", 1e9):
        return _train_through_faults(job.run_dir, "guessing", toy_settings(job.device), _generates_after_first_step)


def recover_large_model(job: StageJob, *, is_wide: bool = False) -> Figures:
    """Inject the faults into a run of the preset `srt`, with the largest model that fits.

    By default, the sampler and the learner share one GPU, and the engine is killed during generation. With `is_wide`,
    each of them has two GPUs, and the engine is killed during a weight transfer.
    """
    overrides = settings(job.device, is_tiny=job.is_tiny, is_wide=is_wide)
    name = "tiny" if job.is_tiny else largest_shape(overrides, cuda_devices()[0], 4 if is_wide else 1)
    overrides += prepare(job.root, SHAPES[name], 256, seed=0, ends=False, device=job.device)
    if job.device == "cuda":
        import torch

        torch.cuda.empty_cache()  # The model was created on the GPU.
    is_kill_due = _receives_after_first_step if is_wide else _generates_after_first_step
    figures = _train_through_faults(job.run_dir, "srt", overrides, is_kill_due)
    fill = gpu_fill(read_metrics(job.run_dir).to_pylist(), cuda_devices()[0]) if job.device == "cuda" else 0.0
    return {"model": name, "gpu_fill": fill, **figures}


def _generates_after_first_step(sampler: SamplerHandle) -> bool:
    return sampler.version >= 1 and not sampler.is_idle


def _receives_after_first_step(sampler: SamplerHandle) -> bool:
    return sampler.version >= 1 and sampler.is_in_transfer


def _train_through_faults(
    run: Path, preset: str, overrides: Sequence[str], is_kill_due: Callable[[SamplerHandle], bool]
) -> Figures:
    """Stop a run by SIGTERM during generation, resume it, and kill its vLLM engine. Measure how it recovered.

    The result includes the number of process restarts. A run recovers from an out-of-memory error by restarting the
    process, so an extra restart may be the only sign of such an error.
    """
    stop = Saboteur(_generates_after_first_step, lambda _: os.kill(os.getpid(), signal.SIGTERM))
    crash = Saboteur(is_kill_due, _kill_engine)
    with suppress(Interrupted):
        train(preset, [*overrides, f"run.dir={run}"], live=False, open_stack=stop.open_stack)
    saved_steps = max(checkpoint_steps(run), default=0)
    num_steps = train(resume=run, live=False, open_stack=crash.open_stack).num_steps
    learner_restarts = read_info(run).incarnation - 1  # The resume is the first new incarnation.
    return {
        "steps_after_resume": num_steps - saved_steps if saved_steps else 0,
        "killed_samplers": crash.num_lost_samplers,
        "unplanned_restarts": learner_restarts + stop.num_lost_samplers + max(0, crash.num_lost_samplers - 1),
        **step_figures(read_metrics(run).to_pylist()),
    }
