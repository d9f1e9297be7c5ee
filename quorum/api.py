"""`train`, the entry point for training from Python. It runs the driver and then writes the run's report."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.orchestration.cluster.actors import OpenActors, open_run_actors
from quorum.orchestration.driver.callbacks import Callbacks, Step
from quorum.orchestration.driver.training import run_training
from quorum.orchestration.records.copy_lag import PENDING_FILE
from quorum.orchestration.records.copy_process import background_copy
from quorum.orchestration.records.remote_fetch import check_copy_to
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.start_times import StartTimes
from quorum.orchestration.setup.resume.finished_run import finished_config

from .analysis.evaluation import read_evaluation
from .analysis.report.report import write_report
from .inputs.arguments import resolve_arguments
from .migration import migrated_source
from .utils.terminal import print_status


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

        `seconds` is the duration. The other names end in `_before` for the base model or a fork's checkpoint, `_after`
        for the exported model, or `_gain` for the difference:

        - `accuracy` is the accuracy of one sampled answer (avg@n), and `majority` that of the majority answer (maj@n).
        - `greedy` is the accuracy of greedy decoding. It is omitted for an evaluation without greedy completions.
        - `answered` is the fraction of completions that have an answer.

        All of them cover only the evaluation prompts that have ground truth. The final values are omitted if the
        exported model has no score. Gains are given for `accuracy` and `majority`, and only if at least two
        evaluations used the current evaluation prompts.

        With `checkpoint.export=best`, `selected_step` gives the exported model's step.
        """
        view = RunReader(self.path)
        found = {"seconds": self.seconds}
        if view.selection is not None:
            found["selected_step"] = view.judged_step
        scored = {row["step"]: row for row in view.evaluations}
        first, last = view.compared_steps()
        if not view.has_export:  # A run that only generates is described by its last evaluation.
            last = max(view.evaluation_files, default=last)
        has_baseline = len(scored) > 1 or first == view.start_step
        steps = {"before": first, "after": last} if has_baseline else {"after": last}
        ends = {when: scored[step] for when, step in steps.items() if step in scored}
        for when, row in ends.items():
            evaluation = read_evaluation(view, row["step"])
            values = {"accuracy": row["eval/average_accuracy"], "majority": row["eval/majority_accuracy"]}
            values["greedy"] = row.get("eval/greedy_accuracy", evaluation.mean("greedy"))
            values["answered"] = evaluation.mean("answered")
            found |= {f"{name}_{when}": value for name, value in values.items() if value is not None}
        if len(scored) > 1 and "after" in ends:
            for name in ("accuracy", "majority"):
                found[f"{name}_gain"] = found[f"{name}_after"] - found[f"{name}_before"]
        return found


def train(
    config: str | Path | RunConfig | Mapping[str, Any] | None = None,
    overrides: Sequence[str] | Mapping[str, Any] = (),
    *,
    model: str | Path | None = None,
    train_dataset: Any = None,
    eval_dataset: Any = None,
    rewards: Sequence[str | Callable[..., Any] | Mapping[str, Any]] | None = None,
    tools: Sequence[str | Callable[..., Any]] | None = None,
    callbacks: Sequence[Callable[[Step], object]] = (),
    resume: str | Path | bool | None = None,
    live: bool | None = None,
    times: StartTimes | None = None,
    open_stack: OpenActors = open_run_actors,
) -> RunResult:
    """Start, resume or fork a run, and train until its last step or its time limit.

    Args:
        config: a preset name, a YAML file, a dictionary or a `RunConfig`. It is optional with `resume`.
        overrides: a dictionary with dotted or nested keys, or strings of the form `section.field=value`.
        model: the Hub name or directory of the base model.
        train_dataset: the prompts, as a `datasets.Dataset`, an Arrow table, a list of rows, a path, or a list of these.
        eval_dataset: held-out prompts, in the same forms.
        rewards: the terms of the reward. A term is "vote", a reward function of TRL or verl, or a dictionary such as
            `{"function": f, "weight": 0.5}`. The functions run in other processes.
        tools: functions that the model may call while it generates. As in TRL, each needs type hints and a docstring,
            and may be asynchronous. The functions run in other processes.
        callbacks: functions that receive each finished `Step` in this process. If one raises an exception, the run
            saves a checkpoint and the exception propagates.
        resume: the directory or name of a run to continue, or the URL of its remote copy (`run.copy_to`), which is
            downloaded first. The run keeps the settings that you do not change. A checkpoint's directory forks a new
            run into `run.dir`. True resumes the run in `run.dir` if there is one, and starts it otherwise. If that run
            is done and has all its steps, its result is returned.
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
    config = migrated_source(config) if resume else config
    on_step = Callbacks(callbacks or ())
    datasets = {"train_dataset": train_dataset, "eval_dataset": eval_dataset}
    source, words, resumed = resolve_arguments(
        config, overrides, resume=resume, model=model, rewards=rewards, tools=tools, **datasets
    )
    if resume is True and resumed is not None and (finished := finished_config(source, words, Path(resumed))):
        return finished_result(finished, Path(resumed), began)
    with run_training(
        source, words, resume=resumed, live=live, times=times, open_stack=open_stack, callbacks=on_step
    ) as run:
        report = write_report(run.path)
    return RunResult(run.path, run.num_steps, run.path / "model", report, time.monotonic() - began, run.seed)


def finished_result(config: RunConfig, path: Path, began: float) -> RunResult:
    """Return the result of a run that is done. A missing report is written, and an incomplete upload is finished.

    `began` is the `time.monotonic()` value from which the duration counts.

    Raises:
        ResourceError: The remote storage cannot be reached.
        StorageError: The upload is still incomplete.
    """
    report = path / "report.html"
    if config.run.copy_to and (path / PENDING_FILE).exists():
        check_copy_to(config, new_run=False)
        with background_copy(config, path, lambda _, detail: print_status(f"Training has already finished; {detail}.")):
            write_report(path)
    elif not report.exists():
        write_report(path)
    num_steps = RunReader(path).steps_done  # A collapse or a callback can end a run before its last step.
    return RunResult(path, num_steps, path / "model", report, time.monotonic() - began, config.run.seed)
