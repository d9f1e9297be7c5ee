"""Helpers that print a benchmark's progress, run code in child processes and step through a training run."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

from quorum.orchestration.cluster.diagnostics import detect_device, fast_dtype
from quorum.rollout import watchdog

from ..errors import ResourceError, RolloutError, StageError, WeightSyncError
from ..host.machine import trim_heap
from ..utils.progress import track
from ..utils.terminal import print_status
from .models import PROMPT_TOKENS

if TYPE_CHECKING:
    from quorum.configs.schema import RunConfig
    from quorum.orchestration.cluster.actors import OpenActors
    from quorum.orchestration.driver.attempts import Attempts
    from quorum.orchestration.driver.loop import TrainingLoop

ANSWER_SECONDS = 900.0
"""The default timeout for a child process's reply. It is long enough for startup or a step on a slow machine."""
IDLE_SECONDS = 7200.0
PAUSE_SECONDS = 0.5
MEMORY_SAMPLE_SECONDS = 3.0
"""The interval between memory samples. It is long because each sample slows the measured processes."""
_SERVE = "from quorum.bench.harness import serve; serve()"
_OFFLINE = {"HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"}


def user_hub_mode() -> dict[str, str]:
    """Return the variable that lets a `BenchProcess` download from the Hub if this process may."""
    return {"HF_HUB_OFFLINE": os.environ.get("HF_HUB_OFFLINE", "0")}


def report_progress(text: str) -> None:
    """Print what the benchmark does next, or an intermediate result, on standard error."""
    print_status(text)


def sampler_dtype(device: str | None = None) -> str:
    """Return the fastest sampler dtype on "cuda" or "cpu". The default is the device that a local run would use."""
    return "bfloat16" if (device or detect_device()) == "cuda" else fast_dtype()


class BenchProcess:
    """A child process that runs one of the implementations that a benchmark compares, such as TRL's trainer.

    The function is called with a pipe and the given arguments. It reads requests from the pipe and sends one reply to
    each. All processes that it starts are ended when this context exits or when the parent process dies.
    """

    def __init__(
        self,
        name: str,
        function: Callable[..., None],
        *arguments: Any,
        env: Mapping[str, str] | None = None,
        log: Path | None = None,
    ) -> None:
        """Start the process.

        Args:
            name: The name of the implementation in error messages.
            function: A module-level function to run in the process.
            arguments: Picklable arguments that follow the pipe in the call.
            env: Environment variables to add to those of this process.
            log: A file for the output of the process. The default is a temporary file.
        """
        self.name = name
        self._output = log.open("w+b") if log else tempfile.TemporaryFile()
        self._mark, scratch = watchdog.new_mark("side"), tempfile.mkdtemp(prefix="quorum-side-")
        self._pipe, theirs = Pipe()
        with theirs, watchdog.marking(self._mark, scratch):
            self._process = subprocess.Popen(
                [sys.executable, "-c", _SERVE, str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                stdout=self._output,
                stderr=self._output,
                env=os.environ | _OFFLINE | dict(env or {}),
            )
        self._watchdog = watchdog.start(self._mark, folder=scratch)
        self._pipe.send((function, arguments))

    def __enter__(self) -> BenchProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self._pipe.close()
        watchdog.end_marked(self._mark)
        self._process.wait(timeout=60)  # Freeing a large process takes long on a busy machine.
        watchdog.dismiss(self._watchdog)
        self._output.close()

    @property
    def pid(self) -> int:
        return self._process.pid

    def send_signal(self, signum: int) -> None:
        """Send a signal to the child process, unless it has exited."""
        self._process.send_signal(signum)

    def send_request(self, order: Any = None) -> None:
        """Send the picklable value `order` to the child process, without waiting for a reply.

        Raises StageError if the process has exited.
        """
        try:
            self._pipe.send(order)
        except OSError as error:
            raise self._ended() from error

    def wait_for_reply(self, timeout: float = ANSWER_SECONDS) -> Any:
        """Wait for the next reply. Raise StageError if the process exits or the timeout passes."""
        if not self._pipe.poll(timeout):
            raise StageError(
                f"The process of {self.name} did not answer within {timeout:g} s. Retry on an idle machine."
            )
        try:
            return self._pipe.recv()
        except (EOFError, OSError) as error:
            raise self._ended() from error

    def ask(self, order: Any = None) -> Any:
        """Send the picklable value `order` to the child process, and return the child's reply."""
        self.send_request(order)
        return self.wait_for_reply()

    def _ended(self) -> StageError:
        with suppress(subprocess.TimeoutExpired):  # The pipe may close before the process prints its error.
            self._process.wait(timeout=10)
        lines = [line for line in self.output().splitlines() if line.strip()]
        return StageError(f"The process of {self.name} exited. Its last output was: {lines[-1] if lines else '(none)'}")

    def output(self) -> str:
        """Return everything that the process has printed so far."""
        self._output.seek(0)
        return self._output.read().decode(errors="replace")


def next_request(pipe: Connection) -> Any:
    """In the child process of a `BenchProcess`, wait for the parent's next request.

    Raises EOFError if the pipe closes or no request arrives for hours.
    """
    if not pipe.poll(IDLE_SECONDS):
        raise EOFError
    return pipe.recv()


def serve() -> None:
    """Run in a benchmark's child process: receive a function from the parent process, and call it."""
    pipe = Connection(int(sys.argv[1]))
    try:
        function, arguments = next_request(pipe)
        function(pipe, *arguments)
    except EOFError:
        pass


def run_alternating(repeats: int, *sides: Callable[[], Any], warm_up: int = 1) -> list[tuple[Any, ...]]:
    """Call each function in `sides` `repeats` times, taking turns, and return one tuple of results per round.

    `warm_up` extra rounds come first, and their results are discarded. The call order is reversed in every other round,
    so that running first or last does not favor any function.
    """
    found = []
    for repeat in track(range(warm_up + repeats), "rounds"):
        began = time.monotonic()
        order = range(len(sides)) if repeat % 2 else reversed(range(len(sides)))
        answers = {number: sides[number]() for number in order}
        found.append(tuple(answers[number] for number in range(len(sides))))
        what = f"repeat {repeat - warm_up + 1} of {repeats}" if repeat >= warm_up else "warm-up"
        report_progress(f"{what} took {time.monotonic() - began:.1f} s")
    return found[warm_up:]


@contextmanager
def folder(keep: Path | None = None) -> Iterator[Path]:
    """Provide the folder for a benchmark's files: `keep`, or else a temporary folder that is deleted afterwards."""
    with tempfile.TemporaryDirectory(prefix="quorum-bench-", ignore_cleanup_errors=True) as scratch:
        yield keep or Path(scratch)


@contextmanager
def training_loop(config: RunConfig, open_stack: OpenActors | None = None) -> Iterator[TrainingLoop]:
    """Start a run and provide its training loop once the samplers have the initial weights.

    `open_stack` is an optional function that starts the run's Ray actors. It can supply a simulated learner, for
    example.
    """
    with open_attempts(config, open_stack) as attempts, attempts.open() as loop:
        loop.publish_start()
        yield loop


@contextmanager
def open_attempts(config: RunConfig, open_stack: OpenActors | None = None) -> Iterator[Attempts]:
    """Check and create a run, whose first attempt starts its actors. The arguments are those of `training_loop`."""
    from quorum.orchestration.cluster.actors import open_run_actors
    from quorum.orchestration.driver.attempts import Attempts
    from quorum.orchestration.driver.settings import RunSettings
    from quorum.orchestration.monitoring.display import Display
    from quorum.orchestration.records.run_dir import RunDir
    from quorum.orchestration.setup.checked_run import check_run
    from quorum.orchestration.setup.resume.config import with_defaults_of_run

    from ..utils.signals import StopSignals

    # A benchmark measures `config` as it is, so the hardware must not change its data types, cores or layout.
    run = check_run(with_defaults_of_run(config, config), purpose="simulate" if open_stack else "train")
    config, checked = run.config, run.checked
    run_dir = RunDir.create(config)
    with StopSignals() as signals, Display(config, run_dir.path, live=False) as display:
        settings = RunSettings(config, run_dir, checked)
        attempts = Attempts(settings, run_dir, checked, display, signals, open_stack or open_run_actors)
        try:
            with attempts:
                yield attempts
        except (ResourceError, RolloutError, WeightSyncError) as error:
            if advice := tensor_parallel_advice(config):
                error.add_note(advice)
            raise
    run_dir.close()


def tensor_parallel_advice(config: RunConfig) -> str:
    """Return advice for a failed benchmark with tensor-parallel samplers, or an empty string without them."""
    if (size := config.rollout.tensor_parallel_size) == 1 or config.rollout.fleet:
        return ""
    return f"The tensor parallel size was {size}. If a sampler failed or hung, try rollout.tensor_parallel_size=1."


def take_step(loop: TrainingLoop) -> dict[str, float]:
    """Take one training step and return its metrics.

    The function then pauses briefly, so that the background writes of the step do not slow the next measurement.
    """
    values = loop.step()
    time.sleep(PAUSE_SECONDS)
    return values


@contextmanager
def local_ray(num_cpus: int = 8) -> Iterator[Any]:
    """Start a local Ray with the settings that a training run uses, and provide the `ray` module."""
    import ray

    from quorum.orchestration.cluster.cluster import set_environment, silence_death_messages, start_ray

    set_environment()
    start_ray(watchdog.new_mark("ray"), num_cpus=num_cpus, log_to_driver=False)
    silence_death_messages()
    try:
        yield ray
    finally:
        ray.shutdown()


def learner_config(
    model: Path, *, cores: int = 1, rollout: Mapping[str, Any] | None = None, **learner: Any
) -> RunConfig:
    """Build a configuration for benchmarking the learner alone, on synthetic completions.

    `cores` is the number of CPU cores per rank. `rollout` and `learner` hold the settings of those two sections.
    """
    from quorum.configs.schema import RunConfig

    return RunConfig.model_validate(
        {
            "run": {"dir": "unused"},
            "model": {"path": str(model)},
            "data": {"train": [{"path": "unused.jsonl"}], "max_prompt_tokens": PROMPT_TOKENS},
            "cluster": {"cpus_per_rank": cores},
            "rollout": dict(rollout or {}),
            "learner": {"max_update_kl": None, "dither": False, **learner},  # The baselines do neither.
        }
    )


@contextmanager
def sample_memory(pid: int, seconds: float = MEMORY_SAMPLE_SECONDS) -> Iterator[list[float]]:
    """Sample the total memory of a process and its descendants while the block runs, and provide the samples in GiB.

    The samples are `seconds` apart. They are proportional set sizes, so shared memory counts once.
    """
    looks, is_over = [0.0], threading.Event()

    def watch() -> None:
        while not is_over.wait(seconds) and root.is_running():
            looks.append(sum(map(_proportional_set_size, [root, *root.children(recursive=True)])) / 2**30)

    root = psutil.Process(pid)
    thread = threading.Thread(target=watch, daemon=True)
    thread.start()
    try:
        yield looks
    finally:
        is_over.set()
        thread.join(10 * MEMORY_SAMPLE_SECONDS)


def _proportional_set_size(process: psutil.Process) -> int:
    try:
        return int(process.memory_full_info().pss)
    except psutil.Error:  # The process has exited.
        return 0


class PeakMemory:
    """Tracks the peak growth of this process's resident memory since the object was created."""

    def __init__(self) -> None:
        gc.collect()
        trim_heap()  # Reusing freed heap memory would hide later growth.
        Path("/proc/self/clear_refs").write_text("5")  # This resets the peak resident size.
        self._start = self._read("VmRSS")

    def mib(self) -> int:
        return (self._read("VmHWM") - self._start) >> 10

    @staticmethod
    def _read(name: str) -> int:
        lines = Path("/proc/self/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(name))
