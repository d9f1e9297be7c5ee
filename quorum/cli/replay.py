"""The `quorum replay` command, which repeats voting and training on stored completions and compares the results."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated

import typer

from quorum.orchestration.records.run_dir import resolve_run
from quorum.orchestration.records.step_ranges import END, parse_steps

from ..errors import ConfigError
from ..utils.result_line import print_result_line
from ..utils.signals import StopSignals
from ..utils.terminal import counted, format_table, print_escaped, print_status
from .common import Run

if TYPE_CHECKING:
    from ..offline.replay import Replay, StepReplay

DIFFERENT_EXIT = 5
_SHOWN = ("loss", "grad_norm", "entropy_mean", "kl_mean", "num_tokens")
"""The `learn/*` metrics that appear in the comparison table."""


def replay(
    run: Run,
    overrides: Annotated[
        list[str] | None, typer.Argument(help="Overrides of voting or learner settings, as section.field=value.")
    ] = None,
    *,
    steps: Annotated[
        str,
        typer.Option(
            metavar="N..M",
            help="Replay steps N+1 to M, starting from the checkpoint saved after N steps (0 is the base model). "
            "Use N.. to replay up to the next checkpoint, or N for step N+1 alone.",
        ),
    ],
    algorithm: Annotated[
        str | None,
        typer.Option(
            metavar="NAME[,OPTION=VALUE...]",
            help="Train with a different advantage estimator. This sets learner.algorithm.",
        ),
    ] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="SECTION.FIELD=VALUE", help="Override a setting, like a positional override."),
    ] = None,
) -> None:
    """Repeat voting and training on a run's stored completions, and compare the results with the original run.

    The replay starts from a checkpoint and generates no new completions. With unchanged settings, the votes and update
    metrics must match the run bit for bit. If the replay ends at a checkpoint, the weights must match that checkpoint
    too. The exit code is 0 if everything matches. Otherwise it is 5, and the differences are listed.

    With --algorithm, or an override that changes training, the original and new metrics are shown side by side and the
    weights are not compared.

    \b
    Examples:
      quorum replay runs/my-run --steps 0                the first step, from the base model
      quorum replay runs/my-run --steps 50..             from the checkpoint after 50 steps to the next one
      quorum replay runs/my-run --steps 50..60 --algorithm grpo
      quorum replay runs/my-run learner.learning_rate=1e-5 voting.elect.min_agreement=0.5 --steps 50

    The run directory is not modified. If the labels came from a teacher or another source outside the group
    (voting.labels), the replay reuses the stored answers instead of extracting them again. The last line of output is
    RESULT followed by a JSON summary.
    """
    chosen = parse_steps(steps)
    words = [*([_algorithm(algorithm)] if algorithm else []), *(settings or []), *(overrides or [])]
    from ..offline.replay import find_span, replay_config
    from ..offline.replay import replay as run_replay

    path = resolve_run(run)
    config, changed = replay_config(path, words, chosen.start)
    span = find_span(path, chosen.start, None if chosen.stop == END else chosen.stop)
    with StopSignals():
        made = run_replay(path, config, changed, span, say=print_status)
    print_escaped(_table(made))
    print_escaped(_verdict(made))
    print_result_line("replay", _figures(made), seed=config.run.seed)
    if not made.changed and not made.is_equal:
        raise typer.Exit(DIFFERENT_EXIT)


def _algorithm(text: str) -> str:
    """Convert an --algorithm value such as `grpo,option=value` into an override of `learner.algorithm`."""
    from ..offline.revote import parse_name_and_options

    try:
        name, options = parse_name_and_options(text)
    except ConfigError as error:
        raise ConfigError([f"--algorithm {text}: {problem}" for problem in error.problems]) from error
    return f"learner.algorithm={json.dumps({'name': name, 'options': options})}"


def _table(made: Replay) -> str:
    rows: list[tuple[str, ...]] = [("step", "groups", "kept", "votes that differ", *_SHOWN)]
    for step in made.steps:
        votes = ", ".join(f"{count} {part}" for part, count in step.votes.differing.items() if count) or "none"
        counts = (str(step.step + 1), str(step.votes.num_groups), str(step.votes.num_kept))
        rows.append((*counts, votes, *(_pair(step, f"learn/{name}") for name in _SHOWN)))
    return format_table(rows, of_numbers=True)


def _pair(step: StepReplay, name: str) -> str:
    """Format the metric `name` for the comparison table: "ORIGINAL > REPLAYED", or "VALUE =" if the two are equal."""
    before, after = step.before.get(name), step.after.get(name)
    if after is None:
        return "-"
    if before is None or before == after:
        return f"{after:.6g}" + (" =" if before is not None else "")
    return f"{before:.6g} > {after:.6g}"


def _verdict(made: Replay) -> str:
    span = made.span
    where = f"steps {span.first + 1} to {span.last}" if span.last - span.first > 1 else f"step {span.last}"
    if made.changed:
        return (
            f"{where}: replayed with changed settings ({', '.join(made.changed)}), so the weights (hash "
            f"{made.weights_hash}) are not compared"
        )
    differing = [f"{', '.join(step.differing)} of step {step.step + 1}" for step in made.steps if step.differing]
    differing += [f"votes of step {step.step + 1}" for step in made.steps if not step.votes.is_equal]
    if made.differing_tensors is None:
        weights = (
            f"the weights (hash {made.weights_hash}) are not compared, because there is no checkpoint after "
            f"{counted(span.last, 'step')}"
        )
    elif made.differing_tensors:
        count = len(made.differing_tensors)
        differing.append(f"{count} of {made.num_tensors} tensors, starting with {made.differing_tensors[0]}")
        weights = (
            f"the weights (hash {made.weights_hash}) differ from the checkpoint after {counted(span.last, 'step')}"
        )
    else:
        weights = f"all {made.num_tensors} tensors equal the checkpoint's (hash {made.weights_hash})"
    if made.is_equal:
        silent = [str(step.step + 1) for step in made.steps if not step.before]
        figures = f" (the run logged no metrics for step {', '.join(silent)})" if silent else ""
        return f"{where}: EQUAL: votes, rewards and update metrics match the run{figures}; {weights}"
    parts = {part for step in made.steps for part, count in step.votes.differing.items() if count}
    if parts - {"rewards"} == {"scores"}:
        weights += ". All answers and labels match. Scores such as self_certainty round differently on other hardware"
    return f"{where}: DIFFERENT in {'; '.join(differing)}; {weights}"


def _figures(made: Replay) -> dict[str, object]:
    return {
        "first_step": made.span.first,
        "last_step": made.span.last,
        "changed": list(made.changed),
        "equal": made.is_equal if not made.changed else None,
        "weights_hash": made.weights_hash,
        "weights_compared": made.differing_tensors is not None,
        "num_tensors": made.num_tensors,
        "num_differing_tensors": len(made.differing_tensors or ()),
        "num_differing_votes": sum(sum(step.votes.differing.values()) for step in made.steps),
        "num_updates": sum(step.stats.num_updates for step in made.steps),
        "num_tokens": sum(step.stats.num_tokens for step in made.steps),
        "seconds": made.seconds,
    }
