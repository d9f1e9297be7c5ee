"""The runs of an experiment: where each stands, how they are trained, here or as jobs of a cluster, and what is made of
their models: arms that learn offline, and every model on every evaluation set and temperature.
"""

from __future__ import annotations

import json
import shutil
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Literal, NamedTuple

from quorum.configs.experiment import BASE, DistillSection, ExperimentConfig, ManifestSection
from quorum.configs.identity import result_differences, result_hash
from quorum.configs.schema import RunConfig
from quorum.data.model_files import check_model_dir, check_trainable
from quorum.data.references import load_agreements
from quorum.data.rows import check_there
from quorum.errors import ConfigError, DataError, Interrupted, QuorumError, ResourceError, StageError, StoppedByGuard
from quorum.orchestration.driver.labels import check_label_table
from quorum.orchestration.driver.training import train
from quorum.orchestration.experiments.figures import RunCurves
from quorum.orchestration.jobs.client import Job, Jobs, Line, of_config
from quorum.orchestration.offline.distill import FILE_NAME as DESCRIPTION
from quorum.orchestration.offline.distill import DistillOptions, check_installed, distill
from quorum.orchestration.offline.evaluate_model import measure
from quorum.orchestration.planning.left_open import settled_as
from quorum.orchestration.planning.registries import registries
from quorum.orchestration.records.run_dir import is_driven, read_config, read_info
from quorum.orchestration.records.run_reader import EVALUATIONS_FILE, RunReader
from quorum.signals import StopSignals

# ---- The runs of an experiment: where each stands, what is left to do, and whose results may be counted.

ROOT = Path("runs") / "experiments"
Standing = Literal["new", "begun", "running", "done"]


@dataclass(frozen=True, slots=True)
class ArmRun:
    """One run: an arm with a seed."""

    arm: str
    seed: int
    config: RunConfig

    @property
    def path(self) -> Path:
        return self.config.run_path

    @property
    def name(self) -> str:
        """In words for the operator."""
        return f"{self.arm} seed {self.seed}"

    def standing(self) -> Standing:
        """Whether it is there. One that its guard ended is done: that is its result.

        Raises:
            ConfigError: its directory holds a run of another configuration.
        """
        if not (self.path / "run.json").is_file():
            return "new"
        held = read_config(self.path)
        if different := result_differences(held, settled_as(self.config, held)):
            raise ConfigError(
                f"{self.path} holds a run of another configuration ({', '.join(different)} differ): move or remove "
                "it, or give the experiment another directory with --out"
            )
        if is_driven(self.path):
            return "running"
        return "done" if read_info(self.path).state in ("done", "stopped") else "begun"


def arm_runs(name: str, experiment: ExperimentConfig, out: Path | None = None) -> list[ArmRun]:
    """All runs, seed by seed, so that every arm has its first seed before one has its second. Raises ConfigError where
    the configuration of an arm is wrong."""
    root, known = directory_of(name, out), registries()
    runs: list[ArmRun] = []
    problems: list[str] = []
    for seed, arm in product(experiment.run_seeds, experiment.arms):
        try:
            runs.append(ArmRun(arm, seed, experiment.config_of(arm, seed, root / arm / f"seed-{seed}", known)))
        except ConfigError as error:
            if seed == experiment.first_seed:
                problems += error.problems
    if problems:
        raise ConfigError(problems)
    return runs


def check_needs(runs: Sequence[ArmRun]) -> None:
    """Refuse to begin while a model, data or labels of a run that is not done are missing: it would fail after others.
    Raises DataError with all that is not there, each with what to do."""
    left: list[RunConfig] = []
    problems: list[str] = []
    for run in runs:
        try:
            left += [run.config] if run.standing() in ("new", "begun") else []
        except ConfigError as error:
            problems += error.problems
    if problems:
        raise ConfigError(problems)
    sources = [source for config in left for source in (*config.data.train, *config.evaluation.data)]
    checks: list[tuple[Callable[[Any], object], Iterable[Any]]] = [
        (check_model_dir, [config.model for config in left]),
        (check_trainable, [config.model for config in left if config.run.mode != "rollout_only"]),
        (check_there, sources),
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
    """Where an experiment's runs, figure and table are."""
    return ROOT / name if out is None else out


# ---- What is left of an experiment, one run after the other in this process.


@dataclass(frozen=True, slots=True)
class Outcome:
    """What became of one run."""

    run: ArmRun
    error: QuorumError | None = None
    seconds: float = 0.0
    """Of this call; 0 for one that was done before."""


def run_all(
    runs: Sequence[ArmRun], say: Callable[[str], None], on_done: Callable[[], object] = lambda: None
) -> list[Outcome]:
    """Train each run to its end, or go on with it; one that is done, here or meanwhile by another process, is left
    alone. A failed one holds up no other; `on_done` is called after each that this call has finished.

    Raises:
        ConfigError: before anything starts: a directory holds another run.
        Interrupted: Ctrl-C or SIGTERM; the run at hand was saved, and the next call goes on with it.
    """
    outcomes = []
    with StopSignals():
        for number, run in enumerate(runs, 1):
            standing = run.standing()
            if standing == "done":
                say(f"{run.name}: done before ({number} of {len(runs)})")
                outcomes.append(Outcome(run))
                continue
            if standing == "running":
                outcomes.append(_elsewhere(run, say))
                continue
            say(f"{run.name}: {run.config.run.num_steps} steps ({number} of {len(runs)}), in {run.path}")
            outcomes.append(_run(run, standing == "begun", say))
            if outcomes[-1].error is None:
                on_done()
    return outcomes


def _run(run: ArmRun, is_begun: bool, say: Callable[[str], None]) -> Outcome:
    began = time.monotonic()
    try:
        train(run.config, resume=run.path if is_begun else None)
    except Interrupted as stopped:
        stopped.add_note("the same command goes on with the experiment")
        raise
    except StoppedByGuard as stopped:
        say(f"{run.name}: {stopped}")
    except QuorumError as error:
        if run.standing() == "running":  # begun there while it was checked here
            return _elsewhere(run, say)
        say(f"{run.name}: failed: {error}")
        return Outcome(run, error, time.monotonic() - began)
    return Outcome(run, seconds=time.monotonic() - began)


def _elsewhere(run: ArmRun, say: Callable[[str], None]) -> Outcome:
    error = ConfigError(f"{run.path} is being driven by another process; call again when it is done")
    say(f"{run.name}: {error}")
    return Outcome(run, error)


# ---- An experiment's runs as jobs of a cluster, so many at once. How each stands is the cluster's to say.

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
) -> list[Outcome]:
    """Submit every run that is not done, `at_once` at a time, and wait for all; jobs that are under way are waited for.

    consumes: runs, in directories that all nodes share.  waits for: jobs, each under its run's own deadlines.
    unblocked by: a job's end.  produces: outcomes, in the runs' order.

    Raises:
        ConfigError: a run cannot be submitted as it is.
        ResourceError: the cluster does not answer, or has been silent for `SILENT_SECONDS`.
    """
    outcomes: dict[int, Outcome] = {}
    waiting, going = deque(range(len(runs))), dict[int, tuple[Job, float]]()
    line = Line("jobs that were submitted may go on: the same command waits for them, and submits the others")
    while waiting or going:
        while waiting and len(going) < at_once:
            run = runs[waiting[0]]
            if run.standing() == "done":  # earlier, or in a job whose submission was not answered
                outcomes[waiting.popleft()] = Outcome(run)
                continue
            job = line.ask(partial(submit, name, experiment, run, jobs, working_dir, say))
            if job is None:
                break
            going[waiting.popleft()] = job, time.monotonic()
        for index, (job, began) in list(going.items()):
            now = line.ask(partial(jobs.job, job.id))
            if now is None or now.is_live:
                continue
            del going[index]
            error = None if now.exit_code in (0, StoppedByGuard.exit_code) else _failure(now)
            say(f"{runs[index].name}: {now.state}, exit code {now.exit_code}")
            outcomes[index] = Outcome(runs[index], error, time.monotonic() - began)
        if waiting or going:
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
    """Start a run as a job, or go on with it. One that is under way, perhaps since the answer to its submission was
    lost, is left alone."""
    for job in jobs.all():
        if job.is_live and job.run == str(run.path):
            say(f"{run.name}: is job {job.id}")
            return job
    wanted = of_config(
        experiment.preset_of(run.arm),
        experiment.overrides_of(run.arm, run.seed, run.path),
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
    """With the job's own exit code, where a kind of error has it."""
    kind = next(
        (kind for kind in (ConfigError, DataError, ResourceError) if kind.exit_code == job.exit_code), StageError
    )
    return kind(f"job {job.id} {job.state}, exit code {job.exit_code}: {job.message}; see `quorum logs {job.name}`")


# ---- Trained on, tested on


class Cell(NamedTuple):
    """One model on one set."""

    arm: str
    """BASE for the model that all began with, with its path where an experiment has several."""
    seed: int
    temperature: float
    source: str
    """Evaluation set, by the name of its data."""
    average: float
    majority: float


def cells_of(curves: Sequence[RunCurves], temperature: float, presets: Mapping[str, str] | None = None) -> list[Cell]:
    """Cells at the temperature that was used while training: each run's first and last evaluation.

    `presets` are those of arms with evaluation sets of their own, which may be called like the others'."""
    cells, bases = [], {run.model for run in curves}
    for run in curves:
        if len(run.evaluations) < 2:
            continue
        base, preset = (BASE, (presets or {}).get(run.arm)) if len(bases) == 1 else (f"{BASE}: {run.model}", None)
        for arm, step in ((base, min(run.evaluations)), (run.arm, max(run.evaluations))):
            found = _cells(arm, run.seed, temperature, run.evaluations[step])
            cells += [cell._replace(source=f"{cell.source} of {preset}") for cell in found] if preset else found
    return list(dict.fromkeys(cells))  # every arm of a seed drew the same base


def measure_others(
    experiment: ExperimentConfig, runs: Sequence[ArmRun], root: Path, say: Callable[[str], None]
) -> list[Cell]:
    """Cells at the other temperatures: base and final models, each measured once and then read again. Raises as
    `measure` does."""
    others = experiment.evaluation.temperatures[1:]
    if not others or not runs:
        return []
    cells, shown = [], [f"{value:g}" for value in others]
    of_base = {run.seed: run for run in reversed(runs)}
    wanted = [(BASE, seed, run.config, Path(run.config.model.path)) for seed, run in sorted(of_base.items())]
    # A run that its guard ended has written no model.
    wanted += [(run.arm, run.seed, run.config, model) for run in runs if (model := run.path / "model").is_dir()]
    for arm, seed, config, model in wanted:
        manifest = f"n{experiment.evaluation.completions}-t{'-'.join(shown)}"
        section = experiment.arms[arm].distill if arm in experiment.arms else None
        method = "" if section is None else f"-{section.method}-{section.learning_rate:g}"
        made_by = "" if arm == BASE else f"-{read_info(model.parent).run_id}"  # a run that was made again
        path = root / "measured" / arm / f"seed-{seed}-{manifest}-{result_hash(config)[:8]}{method}{made_by}"
        if not is_measured(path):
            say(f"{arm} seed {seed}: measured at temperature {', '.join(shown)}")
            measure(config_for(config, model, path), others, experiment.evaluation.completions)
        rows = RunReader(path).rows(EVALUATIONS_FILE)
        for index, temperature in enumerate(others):
            for row in rows.get(index, [])[-1:]:
                cells += _cells(arm, seed, temperature, row)
    return cells


def matrix_rows(cells: Sequence[Cell]) -> tuple[list[str], list[list[str]]]:
    """Head and rows: models down, sets and temperatures across; means over seeds, avg@n / maj@n in percent."""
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
    return ["trained as", *(f"{source}, t={temperature:g}" for source, temperature in columns)], rows


def is_measured(path: Path) -> bool:
    """Whether a measurement is whole. What one left that was cut off is removed.

    Raises:
        ConfigError: another process is making it.
    """
    if not path.exists():
        return False
    if is_driven(path):
        raise ConfigError(f"{path} is being made by another process; call again when it is done")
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
    """A run's configuration for another model in another directory: limits, voting and samplers as it was trained."""
    own = config.model if str(model) == config.model.path else config.model.model_copy(update={"path": str(model)})
    return config.model_copy(
        update={"model": own, "run": config.run.model_copy(update={"dir": str(path), "mode": "train"})}
    )


# ---- Arms that learn offline: the frozen base drew their groups, `distill` trains on them, the model is measured.

FOLDER = "distilled"
"""In the run's directory: the evaluation of its model."""


def check_offline(experiment: ExperimentConfig, runs: Sequence[ArmRun]) -> None:
    """Refuse what could only fail after hours. Raises ResourceError where TRL is not installed, ConfigError where a
    run's model was made by another method or learning rate."""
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
                f"{made.parent} was made by {found['method']} at a learning rate of {found['learning_rate']:g}: move "
                f"it and {run.path / FOLDER} away to make another"
            )


def finish_offline(experiment: ExperimentConfig, runs: Sequence[ArmRun], say: Callable[[str], None]) -> None:
    """Train and measure what is left to do of these arms. What fails is raised once the other runs are finished."""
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
        measure(config_for(run.config, model, measured), manifest.temperatures[:1], manifest.completions)


def measured_row(run_path: Path) -> Mapping[str, Any] | None:
    """The scores of a run's model after offline training; None for other runs, and before it was measured."""
    return next((row for row in RunReader(run_path / FOLDER).evaluations if not row["step"]), None)
