"""Executes an experiment's runs, either in this process or as cluster jobs.

An experiment compares several training configurations, called arms. This module also does the work that follows the
runs:

- Some arms train offline. Their run only generates completions with the base model. Afterwards, `quorum distill` trains
  on those completions.
- Every model is evaluated on each evaluation set and at each temperature.
"""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from operator import attrgetter
from pathlib import Path
from typing import Any, Literal, NamedTuple

from quorum.configs.experiment import BASE, DistillSection, ExperimentConfig, ManifestSection, arm_dir
from quorum.configs.identity import result_differences, result_hash
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.ground_truth.references import load_agreements
from quorum.data.model_files import check_model_dir, check_trainable
from quorum.data.sources.rows import check_source_exists
from quorum.orchestration.config_loader import registries
from quorum.orchestration.jobs.client import Job, Jobs
from quorum.orchestration.jobs.following import OutageTolerantCaller
from quorum.orchestration.jobs.submissions import submission_from_config
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.orchestration.records.input_record import with_recorded_commit
from quorum.orchestration.records.progress_file import read_progress
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import is_locked, read_info
from quorum.orchestration.records.run_reader import EVALUATIONS_FILE, RunReader
from quorum.orchestration.records.settings_log import read_log
from quorum.orchestration.setup.choosers.holdout import needs_evaluation_data, with_holdout
from quorum.orchestration.setup.labels import check_label_table
from quorum.orchestration.setup.resume.config import with_defaults_of_run, with_parts_of_run

from ..api import train
from ..errors import ConfigError, DataError, Interrupted, QuorumError, ResourceError, StageError, StoppedByGuard
from ..offline.distill import FILE_NAME as DESCRIPTION
from ..offline.distill import DistillOptions, check_installed, distill
from ..offline.evaluate_model import measure
from ..utils.progress import track
from ..utils.signals import StopSignals
from .figures import RunCurves
from .job_progress import JobsTask

# ---- Listing an experiment's runs, and checking their status and prerequisites.

ROOT = Path("runs") / "experiments"
Standing = Literal["new", "begun", "running", "done"]


@dataclass(frozen=True, slots=True)
class ArmRun:
    """One run of an experiment: an arm (a training configuration) with one seed."""

    arm: str
    seed: int
    config: RunConfig
    overrides: tuple[str, ...] = ()
    """The overrides that produce `trained_config`."""
    parent: ArmRun | None = None
    """The run whose exported model this run starts from."""
    is_model_only: bool = False
    """Whether the run skips its evaluations, because its results are published and only its model is needed."""

    @property
    def trained_config(self) -> RunConfig:
        """The configuration with which the run is trained on this machine."""
        return changed(self.config, {"evaluation.data": ()}) if self.is_model_only else self.config

    @property
    def measured_config(self) -> RunConfig:
        """The configuration for further evaluations, which have the token limits with which the run has evaluated."""
        if not (self.path / "run.json").is_file():
            return self.config
        stored = stored_config(self.path)
        limits = ("data.max_prompt_tokens", "rollout.max_completion_tokens", "evaluation.max_completion_tokens")
        return changed(self.config, {name: attrgetter(name)(stored) for name in limits})

    @property
    def path(self) -> Path:
        return self.config.run_path

    @property
    def name(self) -> str:
        """The run's name in progress messages."""
        return f"{self.arm} seed {self.seed}"

    def has_parent_model(self, model: str) -> bool:
        """Return whether the path `model` belongs to the arm that this run starts from, if there is such an arm.

        A comparison of the settings cannot tell, because it sees only the last two parts of a path.
        """
        return self.parent is None or Path(model).parent.parent.name == self.parent.arm

    def status(self) -> Standing:
        """Return the run's status: "new", "begun" (interrupted), "running" or "done".

        A run that the collapse guard stopped counts as done, because that is a valid result.

        Raises:
            ConfigError: the run's directory holds a run with a different configuration.
        """
        if not (self.path / "run.json").is_file():
            return "new"
        held = stored_config(self.path)
        wanted = with_defaults_of_run(self.trained_config, held, read_log(self.path).choices)
        wanted = with_recorded_commit(wanted, self.path)
        different = result_differences(held, wanted) if self.has_parent_model(held.model.path) else ["starts_from"]
        if different:
            raise ConfigError(
                f"{self.path} holds a run with a different configuration (changed: {', '.join(different)}). Move it "
                "away, or choose another directory with --out."
            )
        if is_locked(self.path):
            return "running"
        return "done" if read_info(self.path).state in ("done", "stopped") else "begun"


def arm_runs(name: str, experiment: ExperimentConfig, out: Path | None = None) -> list[ArmRun]:
    """List an experiment's runs: every arm (configuration) with the first seed, then with the second, and so on.

    Raises:
        ConfigError: an arm's configuration is invalid.
    """
    root, known = directory_of(name, out), registries()
    runs: list[ArmRun] = []
    problems: list[str] = []
    for seed, arm in product(experiment.run_seeds, experiment.arms):
        if seed not in experiment.seeds_of(arm):
            continue
        path, parent_dir = arm_dir(root, arm, seed), experiment.parent_dir(arm, seed, root)
        parent = next((run for run in runs if run.path == parent_dir), None)
        try:
            config = _with_evaluation_data(experiment.config_of(arm, seed, path, known))
            runs.append(ArmRun(arm, seed, config, tuple(experiment.overrides_of(arm, seed, path)), parent))
        except ConfigError as error:
            if seed == experiment.first_seed:
                problems += error.problems
    if problems:
        raise ConfigError(problems)
    return runs


def _with_evaluation_data(config: RunConfig) -> RunConfig:
    """Fill an unset `evaluation.data` as the run has stored it, or as it would choose it."""
    if not (config.run_path / "run.json").is_file():
        return with_holdout(config)
    if not needs_evaluation_data(config):
        return config
    stored = stored_config(config.run_path)
    return changed(with_parts_of_run(config, stored), {"evaluation.data": stored.evaluation.data})


def check_inputs_exist(runs: Sequence[ArmRun]) -> None:
    """Check that the models, datasets and label tables of all unfinished runs exist, before any run starts.

    Raises:
        ConfigError: a run's directory holds a run with a different configuration.
        DataError: inputs are missing. The message lists each one with a fix.
    """
    unfinished: list[ArmRun] = []
    problems: list[str] = []
    for run in runs:
        try:
            unfinished += [run] if run.status() in ("new", "begun") else []
        except ConfigError as error:
            problems += error.problems
    if problems:
        raise ConfigError(problems)
    left = [run.trained_config for run in unfinished]
    from_base = [run.config for run in unfinished if run.parent is None]
    sources = [source for config in left for source in (*config.data.train, *config.evaluation.data)]
    checks: list[tuple[Callable[[Any], object], Iterable[Any]]] = [
        (check_model_dir, [config.model for config in from_base]),
        (check_trainable, [config.model for config in from_base if config.run.mode != "rollout_only"]),
        (check_source_exists, sources),
        (check_label_table, [config.voting.labels for config in left]),
        (load_agreements, [path for config in left if (path := config.voting.prompts.table)]),
    ]
    missing: dict[str, None] = {}
    for check, needed in checks:
        for one in {str(need): need for need in needed}.values():
            try:
                check(one)
            except DataError as error:
                missing[str(error)] = None
    if missing:
        raise DataError("\n".join(missing))


def directory_of(name: str, out: Path | None = None) -> Path:
    """Return the directory for an experiment's runs and report: `out`, or by default `runs/experiments/NAME`."""
    return ROOT / name if out is None else out


# ---- Executing the unfinished runs sequentially in this process.


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of executing one run of an experiment. `error` is None if the run succeeded."""

    run: ArmRun
    error: QuorumError | None = None
    seconds: float = 0.0
    """Time spent on the run in this invocation. It is 0 if the run had already finished."""


def run_all(
    runs: Sequence[ArmRun], say: Callable[[str], None], on_done: Callable[[], object] = lambda: None
) -> list[Outcome]:
    """Start or resume each run in turn, skipping those that are finished or in use by another process.

    A failed run does not stop the others. `on_done` is called after each run that this call finishes.

    Raises:
        ConfigError: a run's directory holds a run with a different configuration.
        Interrupted: Ctrl-C or SIGTERM arrived. The current run was saved, and the next call resumes it.
    """
    outcomes = []
    with StopSignals():
        for number, run in enumerate(track(runs, "runs", cost=_steps_left, unfinished_cost=_steps_left), 1):
            standing = run.status()
            if standing == "done":
                say(f"{run.name}: already done (run {number} of {len(runs)})")
                outcomes.append(Outcome(run))
                continue
            if standing == "running":
                outcomes.append(_report_in_use(run, say))
                continue
            if blocked := _report_missing_model(run, say):
                outcomes.append(blocked)
                continue
            say(f"{run.name}: running {_steps_left(run)} steps in {run.path} (run {number} of {len(runs)})")
            outcomes.append(_run(run, standing == "begun", say))
            if outcomes[-1].error is None:
                on_done()
    return outcomes


def _steps_left(run: ArmRun) -> int:
    """Return the number of steps that a run has yet to take, counted from its last checkpoint."""
    if (status := run.status()) == "done":
        return 0
    return run.config.run.num_steps - (0 if status == "new" else max(checkpoint_steps(run.path), default=0))


def _run(run: ArmRun, is_begun: bool, say: Callable[[str], None]) -> Outcome:
    began = time.monotonic()
    try:
        train(run.trained_config, resume=run.path if is_begun else None)
    except Interrupted as stopped:
        stopped.way_on = None  # That command would resume only this run.
        stopped.add_note("Run the same command again to resume the experiment.")
        raise
    except StoppedByGuard as stopped:
        say(f"{run.name}: {stopped}")
    except QuorumError as error:
        if run.status() == "running":  # Another process started the run after its status was checked.
            return _report_in_use(run, say)
        say(f"{run.name}: failed: {error}")
        return Outcome(run, error, time.monotonic() - began)
    return Outcome(run, seconds=time.monotonic() - began)


def _report_missing_model(run: ArmRun, say: Callable[[str], None]) -> Outcome | None:
    """Return a failed outcome if `run` starts from a run that has not finished with a model."""
    parent = run.parent
    if parent is None or (parent.status() == "done" and (parent.path / "model").is_dir()):
        return None
    error = DataError(
        f"The run starts from {parent.name}, which has not finished with an exported model. "
        f"Finish that run first, so that {parent.path / 'model'} exists."
    )
    say(f"{run.name}: {error}")
    return Outcome(run, error)


def _report_in_use(run: ArmRun, say: Callable[[str], None]) -> Outcome:
    error = ConfigError(
        f"{run.path} is in use by another process. Run the command again when that process has finished."
    )
    say(f"{run.name}: {error}")
    return Outcome(run, error)


# ---- Executing the runs as cluster jobs, with a limit on concurrent jobs.

LOOK_SECONDS = 5.0


def run_on_cluster(
    name: str,
    experiment: ExperimentConfig,
    runs: Sequence[ArmRun],
    jobs: Jobs,
    say: Callable[[str], None],
    *,
    at_once: int,
    working_dir: Path | None,
    on_done: Callable[[], object] = lambda: None,
) -> list[Outcome]:
    """Submit the unfinished runs as cluster jobs, at most `at_once` at a time, and return their outcomes in order.

    Runs that already have an active job are not submitted again. The call waits until all jobs end. It has no overall
    timeout, because each run enforces its own timeouts. All nodes must share the run directories. `on_done` is called
    after each job that finishes its run.

    Raises:
        ConfigError: a run's configuration cannot be submitted.
        ResourceError: the cluster is unreachable or has not responded for `SILENT_SECONDS`.
    """
    outcomes: dict[int, Outcome] = {}
    waiting, active = list(range(len(runs))), dict[int, tuple[Job, float]]()
    line = OutageTolerantCaller(
        "submitted jobs may still be running. Run the same command again to wait for them and submit the rest."
    )
    with JobsTask([_steps_left(run) for run in runs]) as task:
        while waiting or active:
            for index in list(waiting):
                run = runs[index]
                if len(active) >= at_once or any(runs[other] is run.parent for other in (*waiting, *active)):
                    continue
                # A run can also be done because of a job whose submission was never acknowledged.
                outcome = Outcome(run) if run.status() == "done" else _report_missing_model(run, say)
                if outcome is not None:
                    task.cancel(index)
                    outcomes[index] = outcome
                elif job := line.ask(partial(submit, name, experiment, run, jobs, working_dir, say)):
                    active[index] = job, time.monotonic()
                else:
                    break
                waiting.remove(index)
            for index, (job, began) in list(active.items()):
                run, now = runs[index], line.ask(partial(jobs.job, job.id))
                if now is None or now.is_live:
                    task.observe(index, run.config.run.num_steps, read_progress(run.path), time.monotonic() - began)
                    continue
                del active[index]
                error = None if now.exit_code in (0, StoppedByGuard.exit_code) else _failure(now)
                outcomes[index] = Outcome(run, error, time.monotonic() - began)
                if error is None:
                    task.finish(index)
                    say(f"{run.name}: {now.state}, exit code {now.exit_code}")
                    on_done()
                else:
                    task.cancel(index)
                    say(f"{run.name}: {error}")
            if waiting or active:
                time.sleep(LOOK_SECONDS)
    return [outcomes[index] for index in range(len(runs))]


def submit(
    name: str,
    experiment: ExperimentConfig,
    run: ArmRun,
    jobs: Jobs,
    working_dir: Path | None,
    say: Callable[[str], None],
) -> Job:
    """Submit a Ray job that starts or resumes one run of an experiment, and return the job.

    If the run already has an active job, that job is returned instead. This happens if an earlier submission succeeded
    but its reply was lost. `say` receives progress messages.
    """
    for job in jobs.all():
        if job.is_live and job.run == str(run.path):
            say(f"{run.name}: already running as job {job.id}")
            return job
    wanted = submission_from_config(
        experiment.preset_of(run.arm),
        run.overrides,
        name=f"{name}-{run.arm}-seed-{run.seed}",
        retries=3,
        working_dir=working_dir,
        driver_cpus=0.0,
        resume=True,
    )
    job = jobs.submit(wanted)
    say(f"{run.name}: submitted as job {job.id}")
    return job


def _failure(job: Job) -> QuorumError:
    """Convert a failed cluster job to a Quorum error. The job's exit code selects the error's class, if possible."""
    kind = next(
        (kind for kind in (ConfigError, DataError, ResourceError) if kind.exit_code == job.exit_code), StageError
    )
    return kind(
        f"Job {job.id} {job.end} with exit code {job.exit_code}: {job.cause.removesuffix('.')}. "
        f"See `quorum logs {job.name}`."
    )


# ---- The accuracy table of every model on every evaluation set and temperature.


class Cell(NamedTuple):
    """The single-sample and majority-vote accuracy of one model on one evaluation set at one temperature."""

    arm: str
    """The name of the configuration that trained the model, or a label that marks the untrained base model.

    If the experiment has several base models, that label includes the model's path.
    """
    seed: int
    temperature: float
    source: str
    """The name of the evaluation set."""
    average: float
    majority: float


def cells_of(
    curves: Sequence[RunCurves],
    temperature: float,
    presets: Mapping[str, str] | None = None,
    later_stages: Collection[str] = (),
) -> list[Cell]:
    """Collect each run's accuracy before and after training, as entries for the experiment's accuracy table.

    Args:
        curves: the recorded metrics of each run.
        temperature: the sampling temperature of the runs' evaluations.
        presets: the name of each configuration's preset. It is added to the names of the evaluation sets, as in
            "SET of PRESET", because two presets can give different sets the same name.
        later_stages: the arms that start from another arm's model. They add nothing to the base model's row.
    """
    cells, bases = [], {run.model for run in curves if run.arm not in later_stages}
    for run in curves:
        if not run.evaluations:
            continue
        base, preset = (BASE, (presets or {}).get(run.arm)) if len(bases) <= 1 else (f"{BASE}: {run.model}", None)
        before = [(base, min(run.evaluations))] if len(run.evaluations) > 1 and run.arm not in later_stages else []
        for arm, step in (*before, (run.arm, max(run.evaluations))):
            found = _cells(arm, run.seed, temperature, run.evaluations[step])
            cells += [cell._replace(source=f"{cell.source} of {preset}") for cell in found] if preset else found
    return list(dict.fromkeys(cells))  # All arms with the same seed have identical base model scores.


def evaluate_other_temperatures(
    experiment: ExperimentConfig, runs: Sequence[ArmRun], root: Path, say: Callable[[str], None]
) -> list[Cell]:
    """Evaluate the base and final models at the experiment's additional temperatures and return their accuracies.

    Results are cached on disk, so each model is evaluated only once. Raises ConfigError, DataError or ResourceError if
    an evaluation cannot start, and StageError if it fails.
    """
    others = experiment.evaluation.temperatures[1:]
    runs = [run for run in runs if experiment.arms[run.arm].evaluate]
    if not others or not runs:
        return []
    cells, shown = [], [f"{value:g}" for value in others]
    of_base = {run.seed: run for run in reversed(runs) if run.parent is None}
    wanted = [(BASE, seed, run.measured_config, Path(run.config.model.path)) for seed, run in sorted(of_base.items())]
    # A run that the guard stopped has no final model.
    wanted += [
        (run.arm, run.seed, run.measured_config, model) for run in runs if (model := run.path / "model").is_dir()
    ]
    for arm, seed, config, model in track(wanted, "models"):
        manifest = f"n{experiment.evaluation.completions}-t{'-'.join(shown)}"
        section = experiment.arms[arm].distill if arm in experiment.arms else None
        method = "" if section is None else f"-{section.method}-{section.learning_rate:g}"
        # The run ID invalidates the cached scores if the run is trained again.
        made_by = "" if arm == BASE else f"-{read_info(model.parent).run_id}"
        path = root / "measured" / arm / f"seed-{seed}-{manifest}-{result_hash(config)[:8]}{method}{made_by}"
        if not is_measured(path):
            say(f"{arm} seed {seed}: evaluating at temperature {', '.join(shown)}")
            at = changed(config_for(config, model, path), {"evaluation.greedy": "never", "checkpoint.export": "last"})
            measure(at, others, experiment.evaluation.completions)
        rows = RunReader(path).rows(EVALUATIONS_FILE)
        for index, temperature in enumerate(others):
            for row in rows.get(index, [])[-1:]:
                cells += _cells(arm, seed, temperature, row)
    return cells


def matrix_rows(cells: Sequence[Cell]) -> tuple[list[str], list[list[str]]]:
    """Build the accuracy table, with one row per model and one column per evaluation set and temperature.

    Each cell is "avg@n / maj@n" in percent, averaged over seeds. The result is (headings, rows).
    """
    columns = sorted({(cell.source, cell.temperature) for cell in cells})
    arms = sorted({cell.arm for cell in cells}, key=lambda arm: (not f"{arm}:".startswith(f"{BASE}:"), arm))
    rows = []
    for arm in arms:
        row = [arm]
        for source, temperature in columns:
            held = [c for c in cells if (c.arm, c.source, c.temperature) == (arm, source, temperature)]
            means = [sum(values) / len(held) for values in zip(*((c.average, c.majority) for c in held), strict=True)]
            row.append(" / ".join(f"{100 * mean:.1f}" for mean in means))
        rows.append(row)
    return ["model", *(f"{source}, t={temperature:g}" for source, temperature in columns)], rows


def is_measured(path: Path) -> bool:
    """Return whether `path` holds a finished evaluation. If it holds an interrupted one, delete the directory.

    Raises:
        ConfigError: another process is running the evaluation.
    """
    if not path.exists():
        return False
    if is_locked(path):
        raise ConfigError(f"{path} is in use by another process. Run the command again when that process has finished.")
    if (path / "run.json").is_file() and read_info(path).state == "done":
        return True
    shutil.rmtree(path)
    return False


def _cells(arm: str, seed: int, temperature: float, row: Any) -> list[Cell]:
    return [
        Cell(arm, seed, temperature, name, figures["average_accuracy"][0], figures["majority_accuracy"][0])
        for name, figures in row.get("sources", {}).items()
    ]


def config_for(config: RunConfig, model: Path, path: Path) -> RunConfig:
    """Return a copy of `config` that uses the model at `model` and the run directory `path`, for an evaluation."""
    return changed(config, {"model.path": str(model), "run.dir": str(path), "run.mode": "train"})


# ---- Offline arms: the frozen base model generates the groups, `distill` trains on them, and the result is evaluated.

FOLDER = "distilled"
"""The subdirectory of a run that holds the evaluation of the model that `quorum distill` trained."""


def check_offline(experiment: ExperimentConfig, runs: Sequence[ArmRun]) -> None:
    """Check, before any run starts, that the experiment's offline training (`quorum distill`) can succeed.

    Offline training comes last, so without this check it could fail after hours of generation.

    Raises:
        ResourceError: TRL is not installed.
        ConfigError: a run already has a model trained with a different method or learning rate.
    """
    offline = [(run, section) for run in runs if (section := experiment.arms[run.arm].distill) is not None]
    if offline:
        check_installed()
    for run, section in offline:
        made = run.path / "model" / DESCRIPTION
        if not made.is_file():
            continue
        found = json.loads(made.read_text(encoding="utf-8"))["options"]
        if (found["method"], found["learning_rate"]) != (section.method, section.learning_rate):
            raise ConfigError(
                f"The model in {made.parent} was trained with {found['method']} at a learning rate of "
                f"{found['learning_rate']:g}, but the experiment now specifies different settings. To train a new "
                f"model, move that directory and its evaluation, {run.path / FOLDER}, elsewhere."
            )


def finish_offline(experiment: ExperimentConfig, runs: Sequence[ArmRun], say: Callable[[str], None]) -> None:
    """Train and evaluate the models of the configurations that train offline, with `quorum distill`.

    Work that is already done is skipped. A failure does not stop the other runs, and the first error is raised at the
    end. `say` receives progress messages.
    """
    failures: list[QuorumError] = []
    for run in runs:
        section = experiment.arms[run.arm].distill
        if section is None:
            continue
        try:
            _finish(run, section, experiment.evaluation, say)
        except QuorumError as error:
            say(f"{run.name}: {error}")
            failures.append(error)
    if failures:
        raise failures[0]


def _finish(run: ArmRun, section: DistillSection, manifest: ManifestSection, say: Callable[[str], None]) -> None:
    model, measured = run.path / "model", run.path / FOLDER
    if not model.is_dir():
        options = DistillOptions(method=section.method, learning_rate=section.learning_rate, seed=run.seed)
        distill(run.path, model, options, say=lambda text: say(f"{run.name}: {text}"))
    if not is_measured(measured):
        measure(config_for(run.measured_config, model, measured), manifest.temperatures[:1], manifest.completions)
