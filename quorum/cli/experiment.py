"""The commands `quorum experiment` and `quorum controls`, which train and compare configurations over several seeds."""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ..errors import ConfigError, QuorumError
from ..utils.result_line import print_result_line
from ..utils.terminal import print_escaped, print_status
from .common import Overrides

if TYPE_CHECKING:
    from quorum.configs.experiment import ExperimentConfig

    from ..experiments.report import Results
    from ..experiments.runner import ArmRun, Cell, Outcome

_Name = Annotated[str | None, typer.Argument(help="Name of a built-in experiment (see --list) or path to a YAML file.")]
_Overrides = Annotated[
    list[str] | None, typer.Argument(help="Setting overrides for every arm, as section.field=value.")
]
_Seeds = Annotated[
    int | None,
    typer.Option("--seeds", min=1, help="Number of seeds to run for each arm.  [default: set by the experiment file]"),
]
_Out = Annotated[
    Path | None, typer.Option("--out", help="Directory for the runs and results.  [default: runs/experiments/NAME]")
]
_Arm = Annotated[
    list[str] | None,
    typer.Option(
        "--arm",
        help="Run only this arm and skip the report. Repeat the option for several arms. Use it to run arms "
        "in parallel processes.",
    ),
]
_Publish = Annotated[
    bool,
    typer.Option(
        "--publish",
        help="Write the report and metrics to docs/results after every run, and skip runs that are already there.",
    ),
]
_DryRun = Annotated[
    bool, typer.Option("--dry-run", help="Validate the experiment and list its runs without starting them.")
]
_Address = Annotated[
    str | None,
    typer.Option("--address", help="Submit the runs as jobs to the Ray cluster at this address (http://HEAD:8265)."),
]
_AtOnce = Annotated[
    int, typer.Option("--at-once", min=1, help="With --address: the maximum number of concurrent jobs.")
]
_WorkingDir = Annotated[
    str, typer.Option("--working-dir", help="With --address: the directory to upload to all nodes, or `none`.")
]
_Check = Annotated[
    str | None,
    typer.Option("--check", metavar="RUN", help="Compare this run with the published results for --preset."),
]
_Preset = Annotated[
    str | None, typer.Option("--preset", help="With --check: the preset whose published results to compare with.")
]
_Variant = Annotated[
    str | None,
    typer.Option("--variant", help="With --check: the model variant to compare, if the preset has several."),
]


def experiment(
    name: _Name = None,
    overrides: _Overrides = None,
    seeds: _Seeds = None,
    out: _Out = None,
    arm: _Arm = None,
    publish: _Publish = False,
    dry_run: _DryRun = False,
    list_all: Annotated[bool, typer.Option("--list", help="List the built-in experiments.")] = False,
    address: _Address = None,
    at_once: _AtOnce = 1,
    working_dir: _WorkingDir = ".",
    check: _Check = None,
    preset: _Preset = None,
    variant: _Variant = None,
) -> None:
    """Train and compare several configurations (arms) over several seeds, then write plots and a results table.

    Each arm is compared with the first, with an interval over prompts and seeds. All arms are evaluated with the same
    settings. Finished runs are skipped and interrupted runs resume, so you can repeat the command after Ctrl-C. If a
    run fails, the others continue, and the command exits with that run's exit code. The last line of output is RESULT
    followed by the comparisons and the summary metrics as JSON.
    """
    if list_all:
        _list()
        return
    if check is not None:
        _check(check, preset, variant)
        return
    if name is None:
        raise ConfigError("No experiment was given. Name a built-in experiment (see --list) or a YAML file.")
    from quorum.configs.experiment import load_experiment

    from ..experiments.figures import FIGURES
    from ..experiments.runner import arm_runs, directory_of, run_all
    from ..experiments.stages import check_stages

    found, loaded = load_experiment(name, FIGURES, overrides=overrides or (), seeds=seeds)
    runs = arm_runs(found, loaded, out)
    root = directory_of(found, out)
    if publish:
        _check_publish(loaded, is_whole=not arm, is_here=address is None)
    incremental = publish and not loaded.needs_models
    if incremental:
        runs, left = _skip_published(found, runs, arm)
    else:
        left = _of_arms(runs, arm)
    if dry_run:
        _print_runs(loaded, left)
    check_stages(runs, left)
    _check_needs(loaded, left, root, is_here=address is None)
    if dry_run:
        return
    on_done = partial(_results, found, loaded, runs, root, [], publish=True) if incremental else lambda: None
    if address is not None:
        outcomes = _on_cluster(found, loaded, left, address, at_once, working_dir, on_done)
    else:
        outcomes = run_all(left, print_status, on_done)
    if arm and not publish:
        print_status(
            "When all arms have finished, run the command again without --arm to write the plots and the table."
        )
    else:
        may_publish = incremental or all(outcome.error is None for outcome in outcomes)
        _finish_and_report(found, loaded, runs, root, is_here=address is None, publish=publish and may_publish)
    _exit_on_failure(outcomes)


def controls(
    config: Annotated[str, typer.Argument(help="Preset name or YAML file of the training run to test.")],
    overrides: Overrides = None,
    seeds: Annotated[
        int, typer.Option("--seeds", min=1, help="Number of seeds, counting up from run.seed. Each takes three runs.")
    ] = 3,
    out: Annotated[
        Path | None, typer.Option("--out", help="Directory for the runs.  [default: run.dir with the suffix -controls]")
    ] = None,
    dry_run: _DryRun = False,
    address: _Address = None,
    at_once: _AtOnce = 1,
    working_dir: _WorkingDir = ".",
) -> None:
    """Test whether the vote improves a model, by comparing a training run with two controls and with the base model.

    Trains your configuration, a format-only control that rewards any answer, and a control with random rewards. Prints
    each model's greedy and sampled accuracy, followed by a verdict. The held-out prompts in evaluation.data need
    ground-truth answers. Finished runs are skipped and interrupted runs resume, so you can repeat the command after
    Ctrl-C. The last line of output is RESULT followed by the results as JSON.
    """
    from quorum.configs.sections import changed
    from quorum.orchestration.config_loader import load_run_config
    from quorum.orchestration.records.run_config import stored_config

    from ..experiments.controls import compare, controls_experiment, required_references, reset_settings
    from ..experiments.runner import arm_runs, run_all

    words = [*([] if out is None else [f"run.dir={json.dumps(str(out))}"]), *(overrides or ())]
    resolved = load_run_config(config, words)
    loaded = controls_experiment(config, words, resolved, seeds)
    root = out or Path(f"{resolved.run_path}-controls")
    runs = arm_runs(root.name, loaded, root)
    required_references(runs[0].config)  # This only checks. A process that trains must not keep the answers.
    if names := reset_settings(resolved):
        print_status(f"The controls use the defaults of these settings, to exclude the vote: {', '.join(names)}.")
    if resolved.run.copy_to:
        print_status("run.copy_to is ignored, because all runs would be uploaded to the same URL.")
    if dry_run:
        _print_runs(loaded, runs)
    _check_needs(loaded, runs, root, is_here=address is None)
    if dry_run:
        return
    if address is not None:
        outcomes = _on_cluster(root.name, loaded, runs, address, at_once, working_dir)
    else:
        outcomes = run_all(runs, print_status)
    _exit_on_failure(outcomes)  # A verdict from only the runs that succeeded would be biased.
    evaluated = changed(resolved, {"evaluation.data": stored_config(runs[0].path).evaluation.data})
    comparison = compare(evaluated, runs, required_references(evaluated))
    print_escaped(f"Saved the runs to {root}")
    print_escaped(comparison.text())
    print_result_line("controls", comparison.figures(), seed=loaded.first_seed, repeats=seeds)


def _skip_published(name: str, runs: list[ArmRun], arms: list[str] | None) -> tuple[list[ArmRun], list[ArmRun]]:
    """Remove the work whose results are published. Return (all runs, the runs of `arms` that are still needed)."""
    from ..experiments.report import RESULTS
    from ..experiments.stages import needed_runs, without_published_evaluations
    from ..experiments.stored_runs import stored_runs

    path = RESULTS / f"{name}.parquet"
    published = stored_runs(path, runs)
    runs = without_published_evaluations(runs, published)
    selected = _of_arms(runs, arms)
    left = needed_runs(selected, published)
    if skipped := len(selected) - len(left):
        print_status(f"Skipping {skipped} of {len(selected)} runs, which are already published in {path}.")
    if repeated := [run.name for run in left if run.is_model_only]:
        print_status(
            "Later stages need the models of these published runs, which train again without evaluation: "
            f"{', '.join(repeated)}."
        )
    return runs, left


def _check_needs(loaded: ExperimentConfig, runs: list[ArmRun], root: Path, *, is_here: bool) -> None:
    from ..experiments.runner import check_inputs_exist, check_offline

    check_offline(loaded, runs)
    if is_here:
        check_inputs_exist(runs)
    elif not root.is_absolute():
        raise ConfigError(
            "With --address, the runs must be in a directory that is mounted on all nodes. Give its absolute path, "
            "for example --out /shared/NAME."
        )


def _check_publish(loaded: ExperimentConfig, *, is_whole: bool, is_here: bool) -> None:
    if not is_whole and loaded.needs_models:
        raise ConfigError(
            "--publish cannot be combined with --arm for this experiment. Its offline training or its evaluation at "
            "several temperatures needs all arms (configurations). Remove --arm."
        )
    if not is_here and loaded.needs_models:
        raise ConfigError(
            "--publish cannot be combined with --address for this experiment. Its offline training or its "
            "evaluation at several temperatures cannot run as a cluster job. When all runs have finished, repeat "
            "the command with --publish and without --address."
        )


def _finish_and_report(
    name: str, loaded: ExperimentConfig, runs: list[ArmRun], root: Path, *, is_here: bool, publish: bool
) -> None:
    """Do the work that follows an experiment's training runs, then write its report.

    That work is any offline training (`quorum distill`) and any evaluations at additional temperatures. If it fails,
    the results so far are written, but not published, and the error is raised.

    Args:
        root: the experiment's output directory.
        is_here: whether the runs were trained on this machine. If False, only the report is written.
        publish: whether --publish was given.
    """
    from ..experiments.runner import evaluate_other_temperatures, finish_offline

    done = [run for run in runs if run.status() == "done"] if is_here else []
    try:
        finish_offline(loaded, done, print_status)
        others = evaluate_other_temperatures(loaded, done, root, print_status)
    except QuorumError:
        _write(name, loaded, runs, root, [], publish=False)
        raise
    _write(name, loaded, runs, root, others, publish=publish)


def _list() -> None:
    from quorum.configs.experiment import experiment_names, load_experiment

    from ..experiments.figures import FIGURES

    for name in experiment_names():
        _, loaded = load_experiment(name, FIGURES)
        print_escaped(
            f"{name:20} {loaded.title} ({', '.join(loaded.arms)}; metrics: {', '.join(loaded.figures) or 'none'})"
        )


def _of_arms(runs: list[ArmRun], arms: list[str] | None) -> list[ArmRun]:
    if not arms:
        return runs
    known = dict.fromkeys(run.arm for run in runs)
    if unknown := [name for name in arms if name not in known]:
        raise ConfigError(f"Unknown --arm {unknown[0]}. The experiment has these arms: {', '.join(known)}.")
    return [run for run in runs if run.arm in arms]


def _print_runs(loaded: ExperimentConfig, runs: list[ArmRun]) -> None:
    from quorum.orchestration.records.run_reader import RunReader

    print_escaped(loaded.title)
    total = 0
    seconds: list[float] = []
    for run in runs:
        standing, steps = run.status(), run.config.run.num_steps
        made = 0
        if standing != "new":
            view = RunReader(run.path)
            made = steps if standing == "done" else view.steps_done
            seconds += view.series("time/step_seconds").values()
        left = max(0, steps - made)
        total += left
        print_escaped(f"  {run.arm:16} seed {run.seed}  {steps:6,} steps, {left:6,} left  {standing:7} {run.path}")
    if seconds:
        left_seconds = total * sum(seconds) / len(seconds)
        print_escaped(
            f"Estimated time left: {left_seconds:,.0f} s for sequential runs, based on the step times so far."
        )
    else:
        print_escaped("Estimated time left: unknown, because no run has completed a step yet.")


def _on_cluster(
    name: str,
    loaded: ExperimentConfig,
    runs: list[ArmRun],
    address: str,
    at_once: int,
    working_dir: str,
    on_done: Callable[[], object] = lambda: None,
) -> list[Outcome]:
    from quorum.orchestration.jobs.client import Jobs

    from ..experiments.runner import run_on_cluster
    from .submit import parse_working_dir

    where = parse_working_dir(working_dir)
    return run_on_cluster(
        name, loaded, runs, Jobs(address), print_status, at_once=at_once, working_dir=where, on_done=on_done
    )


def _results(
    name: str, loaded: ExperimentConfig, runs: list[ArmRun], root: Path, others: list[Cell], *, publish: bool
) -> tuple[Results, list[Path]]:
    """Collect the results of the finished runs and write the report to `root`. Return (results, written paths).

    `others` holds the scores of the evaluations at additional temperatures. `publish` is the --publish flag.
    """
    from ..experiments import report
    from ..experiments.stored_runs import stored_runs
    from ..utils.result_line import describe_machine

    words = [word for word in sys.argv[1:] if word not in ("--publish", "--traceback")]
    words = [word for before, word in pairwise(["", *words]) if "--arm" not in (before, word.partition("=")[0])]
    command = shlex.join(["quorum", *words])
    earlier = stored_runs(report.RESULTS / f"{name}.parquet", runs) if publish and not loaded.needs_models else None
    results = report.gather(
        name, loaded, runs, command=command, machine=describe_machine(), others=others, earlier=earlier
    )
    written = report.write(results, root)
    if publish and results.num_runs:
        written += report.publish(results, len(runs) if loaded.needs_models else 1)
    return results, written


def _write(
    name: str, loaded: ExperimentConfig, runs: list[ArmRun], root: Path, others: list[Cell], *, publish: bool
) -> None:
    from ..experiments.report import markdown

    results, written = _results(name, loaded, runs, root, others, publish=publish)
    print_escaped(markdown(results))
    print_escaped("\n".join(f"wrote {path}" for path in written))
    for sentence in results.verdicts.sentences():
        print_escaped(sentence)
    origin = {"experiment": name, "config_hash": results.origin.config_hash, "commit": results.origin.commit}
    values = {**origin, "comparisons": results.verdicts.figures(), **results.figures}
    print_result_line("experiment", values, seed=loaded.first_seed, repeats=len(loaded.run_seeds))


def _exit_on_failure(outcomes: list[Outcome]) -> None:
    # A run that was locked by another process may have finished since then.
    failed = [outcome for outcome in outcomes if outcome.error is not None and outcome.run.status() != "done"]
    for outcome in failed:
        print_status(f"failed: {outcome.run.name}: {outcome.error}")
    if failed and failed[0].error is not None:
        raise typer.Exit(failed[0].error.exit_code)


def _check(run: str, preset: str | None, variant: str | None) -> None:
    if preset is None:
        raise ConfigError("--check needs a preset to compare with. Name one with --preset.")
    from quorum.orchestration.records.run_dir import resolve_run

    from ..experiments.targets import check_targets, load_targets, read_run_rows

    known = load_targets()
    if preset not in known:
        raise ConfigError(f"There are no published results for --preset {preset}. Choose one of: {', '.join(known)}.")
    targets = known[preset]
    if isinstance(targets, str):
        raise ConfigError(f"--preset {preset} has no published results to compare with. The reason is: {targets}")
    variants = dict.fromkeys(target.variant for target in targets)
    if variant not in variants:
        wanted = ", ".join(name or "the run itself (without --variant)" for name in variants)
        raise ConfigError(
            f"Preset {preset} has no published results for this model variant (--variant {variant or 'is missing'}). "
            f"Choose one of: {wanted}."
        )
    checks = check_targets(read_run_rows(resolve_run(run)), targets, variant=variant)
    for one in checks:
        print_escaped(one.sentence)
    if any(one.status != "met" for one in checks):
        raise typer.Exit(1)
