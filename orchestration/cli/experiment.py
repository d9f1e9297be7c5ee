"""`quorum experiment`: arms and seeds that share one base model, compared."""

from __future__ import annotations

import shlex
import sys
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorum.errors import ConfigError, QuorumError
from quorum.orchestration.cli.common import say, tell_result
from quorum.terminal import tell

if TYPE_CHECKING:
    from quorum.configs.experiment import ExperimentConfig
    from quorum.orchestration.experiments.report import Results
    from quorum.orchestration.experiments.runner import ArmRun, Cell, Outcome


def experiment(
    name: Annotated[str | None, typer.Argument(help="Shipped experiment (--list names them) or YAML file.")] = None,
    overrides: Annotated[list[str] | None, typer.Argument(help="section.field=value of every arm.")] = None,
    seeds: Annotated[
        int | None, typer.Option("--seeds", min=1, help="Runs of each arm.  [default: the file's]")
    ] = None,
    out: Annotated[
        Path | None, typer.Option("--out", help="Directory of runs and results.  [default: runs/experiments/NAME]")
    ] = None,
    arm: Annotated[
        list[str] | None,
        typer.Option(
            "--arm", help="Only the runs of this arm, without results; repeat for several. For running side by side."
        ),
    ] = None,
    cold: Annotated[bool, typer.Option("--cold", hidden=True, help="Every run does.")] = False,
    publish: Annotated[
        bool,
        typer.Option("--publish", help="Write results to docs/results after every run; runs there are not made again."),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check everything, print the runs, start nothing.")
    ] = False,
    list_all: Annotated[bool, typer.Option("--list", help="Name the shipped experiments.")] = False,
    address: Annotated[
        str | None, typer.Option("--address", help="http://HEAD:8265 of a cluster: runs become jobs of it.")
    ] = None,
    at_once: Annotated[int, typer.Option("--at-once", min=1, help="--address: jobs that run together.")] = 1,
    working_dir: Annotated[
        str, typer.Option("--working-dir", help="--address: uploaded for all nodes, or `none`.")
    ] = ".",
    check: Annotated[
        str | None, typer.Option("--check", metavar="RUN", help="Compare a run with the paper's numbers for --preset.")
    ] = None,
    preset: Annotated[str | None, typer.Option("--preset", help="--check: whose numbers.")] = None,
    variant: Annotated[
        str | None, typer.Option("--variant", help="--check: of which model, where a preset has several.")
    ] = None,
) -> None:
    """Run a comparison: several arms and seeds on one base model, measured alike; then its figure and table.

    Runs that are done are left alone and begun ones go on, so the same command continues after Ctrl-C. A run that fails
    holds up no other; the exit code is then its own. The last line is a RESULT line with every figure that is decided.
    """
    if list_all:
        _list()
        return
    if check is not None:
        _check(check, preset, variant)
        return
    if name is None:
        raise ConfigError("nothing to run: name an experiment (--list shows them) or a YAML file")
    from quorum.configs.experiment import load_experiment
    from quorum.orchestration.experiments.figures import FIGURES
    from quorum.orchestration.experiments.runner import arm_runs, directory_of, run_all

    found, loaded = load_experiment(name, FIGURES, overrides=overrides or (), seeds=seeds)
    runs = arm_runs(found, loaded, out)
    root = directory_of(found, out)
    if publish:
        _check_publish(loaded, is_whole=not arm, is_here=address is None)
    as_they_come = publish and not loaded.needs_models
    left = _of_arms(runs, arm) if arm else runs
    left = _unpublished(found, left) if as_they_come else left
    if dry_run:
        _print_runs(loaded, left)
    _check_needs(loaded, left, root, is_here=address is None)
    if dry_run:
        return
    if address is not None:
        outcomes = _on_cluster(found, loaded, left, address, at_once, working_dir)
    else:
        outcomes = run_all(left, say, lambda: as_they_come and _results(found, loaded, runs, root, [], publish=True))
    if arm and not publish:
        say("for figure and table call the command again without --arm, once all arms are done")
    else:
        may_publish = as_they_come or all(outcome.error is None for outcome in outcomes)
        _conclude(found, loaded, runs, root, is_here=address is None, publish=publish and may_publish)
    _end(outcomes)


def _unpublished(name: str, runs: list[ArmRun]) -> list[ArmRun]:
    from quorum.orchestration.experiments.report import RESULTS
    from quorum.orchestration.experiments.stored_runs import stored_runs

    path = RESULTS / f"{name}.parquet"
    if earlier := stored_runs(path, runs):
        say(f"{len(earlier)} of {len(runs)} runs are in {path} and are not made again")
    return [run for run in runs if (run.arm, run.seed) not in earlier]


def _check_needs(loaded: ExperimentConfig, runs: list[ArmRun], root: Path, *, is_here: bool) -> None:
    from quorum.orchestration.experiments.runner import check_needs, check_offline

    check_offline(loaded, runs)
    if is_here:
        check_needs(runs)
    elif not root.is_absolute():
        raise ConfigError(
            "--address: the runs' directory must be mounted on all nodes: give it in full, as in --out /shared/NAME"
        )


def _check_publish(loaded: ExperimentConfig, *, is_whole: bool, is_here: bool) -> None:
    if not is_whole and loaded.needs_models:
        raise ConfigError(
            "--publish needs all arms where some learn offline or have other temperatures; leave --arm out"
        )
    if not is_here and loaded.needs_models:
        raise ConfigError(
            "--publish --address: arms that learn offline and other temperatures are finished on one machine; call the "
            "command again without --address, once all runs are done"
        )


def _conclude(
    name: str, loaded: ExperimentConfig, runs: list[ArmRun], root: Path, *, is_here: bool, publish: bool
) -> None:
    """What comes after the last run, on actors of its own: offline learning, and the other temperatures. Then the
    results are written; where that fails, without it."""
    from quorum.orchestration.experiments.runner import finish_offline, measure_others

    done = [run for run in runs if run.standing() == "done"] if is_here else []
    try:
        finish_offline(loaded, done, say)
        others = measure_others(loaded, done, root, say)
    except QuorumError:
        _write(name, loaded, runs, root, [], publish=False)
        raise
    _write(name, loaded, runs, root, others, publish=publish)


def _list() -> None:
    from quorum.configs.experiment import experiment_names, load_experiment
    from quorum.orchestration.experiments.figures import FIGURES

    for name in experiment_names():
        _, loaded = load_experiment(name, FIGURES)
        tell(f"{name:20} {loaded.title} ({', '.join(loaded.arms)}; decides {', '.join(loaded.figures) or 'nothing'})")


def _of_arms(runs: list[ArmRun], arms: list[str]) -> list[ArmRun]:
    known = dict.fromkeys(run.arm for run in runs)
    if unknown := [name for name in arms if name not in known]:
        raise ConfigError(f"--arm {unknown[0]}: the experiment has no such arm (arms: {', '.join(known)})")
    return [run for run in runs if run.arm in arms]


def _print_runs(loaded: ExperimentConfig, runs: list[ArmRun]) -> None:
    from quorum.orchestration.records.run_reader import RunReader

    tell(loaded.title)
    total = 0
    seconds: list[float] = []
    for run in runs:
        standing, steps = run.standing(), run.config.run.num_steps
        made = 0
        if standing != "new":
            view = RunReader(run.path)
            made = steps if standing == "done" else view.steps_done
            seconds += view.series("time/step_seconds").values()
        left = max(0, steps - made)
        total += left
        tell(f"  {run.arm:16} seed {run.seed}  {steps:6,} steps, {left:6,} left  {standing:7} {run.path}")
    if seconds:
        left_seconds = total * sum(seconds) / len(seconds)
        tell(f"left to run, by the steps measured so far: {left_seconds:,.0f} s, one run after the other")
    else:
        tell("left to run: not known, no run of it has measured a step yet")


def _on_cluster(
    name: str, loaded: ExperimentConfig, runs: list[ArmRun], address: str, at_once: int, working_dir: str
) -> list[Outcome]:
    from quorum.orchestration.cli.submit import uploaded
    from quorum.orchestration.experiments.runner import run_on_cluster
    from quorum.orchestration.jobs.client import Jobs

    where = uploaded(working_dir)
    return run_on_cluster(name, loaded, runs, Jobs(address), say, at_once=at_once, working_dir=where)


def _results(
    name: str, loaded: ExperimentConfig, runs: list[ArmRun], root: Path, others: list[Cell], *, publish: bool
) -> tuple[Results, list[Path]]:
    """What is done, and the files that it was written to."""
    from quorum.orchestration.cli.common import machine
    from quorum.orchestration.experiments import report
    from quorum.orchestration.experiments.stored_runs import stored_runs

    words = [word for word in sys.argv[1:] if word not in ("--publish", "--traceback")]
    words = [word for before, word in pairwise(["", *words]) if "--arm" not in (before, word.partition("=")[0])]
    command = shlex.join(["quorum", *words])
    earlier = stored_runs(report.RESULTS / f"{name}.parquet", runs) if publish and not loaded.needs_models else None
    results = report.gather(name, loaded, runs, command=command, machine=machine(), others=others, earlier=earlier)
    written = report.write(results, root)
    if publish and results.num_runs:
        written += report.publish(results, len(runs) if loaded.needs_models else 1)
    return results, written


def _write(
    name: str, loaded: ExperimentConfig, runs: list[ArmRun], root: Path, others: list[Cell], *, publish: bool
) -> None:
    from quorum.orchestration.experiments.report import markdown

    results, written = _results(name, loaded, runs, root, others, publish=publish)
    tell(markdown(results))
    tell("\n".join(f"wrote {path}" for path in written))
    origin = {"experiment": name, "config_hash": results.origin.config_hash, "commit": results.origin.commit}
    values = {**origin, **results.figures}
    tell_result("experiment", values, seed=loaded.first_seed, repeats=loaded.seeds)


def _end(outcomes: list[Outcome]) -> None:
    # Another process may have finished meanwhile what it was driving then.
    failed = [outcome for outcome in outcomes if outcome.error is not None and outcome.run.standing() != "done"]
    for outcome in failed:
        say(f"failed: {outcome.run.name}: {outcome.error}")
    if failed and failed[0].error is not None:
        raise typer.Exit(failed[0].error.exit_code)


def _check(run: str, preset: str | None, variant: str | None) -> None:
    if preset is None:
        raise ConfigError("--check compares with the numbers of a preset: name it with --preset")
    from quorum.orchestration.experiments.targets import check_targets, load_targets, read_run_rows
    from quorum.orchestration.records.run_dir import resolve_run

    known = load_targets()
    if preset not in known:
        raise ConfigError(f"--preset {preset}: the paper's numbers are known for {', '.join(known)}")
    targets = known[preset]
    if isinstance(targets, str):
        raise ConfigError(f"--preset {preset} has no numbers: {targets}")
    variants = dict.fromkeys(target.variant for target in targets)
    if variant not in variants:
        wanted = ", ".join(name or "the run itself (without --variant)" for name in variants)
        raise ConfigError(f"--variant {variant or 'is missing'}: {preset} has numbers for {wanted}")
    checks = check_targets(read_run_rows(resolve_run(run)), targets, variant=variant)
    for one in checks:
        tell(one.sentence)
    if any(one.status != "met" for one in checks):
        raise typer.Exit(1)
