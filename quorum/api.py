"""`train`, the entry point for training from Python. It runs the driver and then writes the run's report."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from quorum.configs.schema import RunConfig
from quorum.orchestration.cluster.actors import OpenActors, open_run_actors
from quorum.orchestration.driver.training import run_training
from quorum.orchestration.records.group_table import closed_files
from quorum.orchestration.records.start_times import StartTimes

from .analysis.report.report import write_report
from .analysis.report.run_view import RunView
from .types import Role


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of a completed `train` call."""

    path: Path
    """The run directory."""
    num_steps: int
    model: Path
    """The directory of the trained model, in Hugging Face format. It is not created if `run.mode=rollout_only`."""
    report: Path
    seconds: float
    """The wall-clock duration of the call."""
    seed: int

    def figures(self) -> dict[str, float]:
        """Return the summary metrics that `quorum train` prints as JSON in its last line of output.

        The metrics are the duration in seconds and two accuracies: single-sample (avg@n) and majority-vote (maj@n).
        Each accuracy has an initial value, a final value and a gain.

        The final values are omitted if the last evaluation has not been scored against ground truth. The gains are
        omitted if fewer than two evaluations used the current evaluation prompts.
        """
        scored = RunView(self.path).evaluations
        found = {"seconds": self.seconds}
        is_compared = len(scored) > 1
        if is_compared or (scored and scored[0]["step"] == 0):
            found["accuracy_before"] = scored[0]["eval/average_accuracy"]
            found["majority_before"] = scored[0]["eval/majority_accuracy"]
        if scored and scored[-1]["step"] == max(closed_files(self.path, Role.EVAL), default=None):
            found["accuracy_after"] = scored[-1]["eval/average_accuracy"]
            found["majority_after"] = scored[-1]["eval/majority_accuracy"]
            if is_compared:
                found["accuracy_gain"] = found["accuracy_after"] - found["accuracy_before"]
                found["majority_gain"] = found["majority_after"] - found["majority_before"]
        return found


def train(
    config: str | Path | RunConfig | None = None,
    overrides: Sequence[str] = (),
    *,
    resume: str | Path | None = None,
    live: bool | None = None,
    times: StartTimes | None = None,
    open_stack: OpenActors = open_run_actors,
) -> RunResult:
    """Start or resume a run, and train until `run.num_steps` steps are complete.

    Args:
        config: a preset name, a YAML file or a `RunConfig`. It is optional with `resume`.
        overrides: settings in the form `section.field=value`, as on the command line.
        resume: the directory or name of a run to continue, or the URL of its remote copy (`run.copy_to`), which is
            downloaded first. The run keeps its stored configuration. Overrides may change operational settings such as
            samplers, steps, paths and timeouts, but not settings that affect what the run learns.
        live: whether to show the live display. With None, the configuration and the terminal decide.
        times: startup timings that the caller began to measure before this call.
        open_stack: a function that provides the run's Ray actors, such as samplers and learner ranks. By default, the
            actors are started for this run and stopped afterwards.

    Raises:
        ConfigError, DataError, ResourceError: a pre-run check failed.
        StageError: a stage failed. Finished groups and the latest checkpoint are kept.
        Interrupted: Ctrl-C or SIGTERM stopped the run. A checkpoint was saved first.
        StoppedByGuard: the guard detected a collapse and is configured to stop. A checkpoint was saved first.
    """
    began = time.monotonic()
    with run_training(config, overrides, resume=resume, live=live, times=times, open_stack=open_stack) as run:
        report = write_report(run.path)
    return RunResult(run.path, run.num_steps, run.path / "model", report, time.monotonic() - began, run.seed)
