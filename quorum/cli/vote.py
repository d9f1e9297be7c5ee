"""The `quorum vote` command, which reruns voting on stored rollouts and compares vote rules."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from ..errors import ConfigError, DataError
from ..utils.outputs import has_columns, require_replaceable
from ..utils.progress import Task
from ..utils.result_line import print_result_line
from ..utils.terminal import format_table, print_escaped

_COLUMNS = {
    "num_groups": ("groups", "{:,}"),
    "labelled": ("labelled", "{:.1%}"),
    "kept": ("kept", "{:.1%}"),
    "agreement": ("agreement", "{:.3f}"),
    "reward_mean": ("reward", "{:.3f}"),
    "advantage_size": ("advantage", "{:.3f}"),
    "label_accuracy": ("label acc.", "{:.1%}"),
    "reward_accuracy": ("reward acc.", "{:.1%}"),
    "abstained": ("abstained", "{:.1%}"),
    "distinct_answers": ("answers", "{:.2f}"),
    "seconds": ("seconds", "{:.1f}"),
}
"""The heading and number format of each metric in the output table, in column order."""


_Paths = Annotated[
    list[Path],
    typer.Argument(
        help="A run directory (or its name under runs/), group files of a run's finished steps, or one Parquet or "
        "JSONL file. That file needs a 'completions' column with lists of texts, and may have 'prompt_id' and "
        "'answer' columns."
    ),
]
_Rules = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME[,OPTION=VALUE...]",
        help="A vote rule to apply. Repeat the option to compare rules.  [default: the run's own rule, or majority]",
    ),
]
_Answers = Annotated[
    Path | None,
    typer.Option(help="A Parquet or JSONL file of ground-truth answers, with the columns prompt_id and answer."),
]
_Grader = Annotated[
    str | None,
    typer.Option(
        metavar="EQUIVALENCE",
        help="The equivalence used to compare answers with the ground truth, for all rules.  [default: the run's, or "
        "value]",
    ),
]
_Out = Annotated[Path | None, typer.Option(help="Write the votes of every rule to this Parquet file.")]
_Plugins = Annotated[
    list[str] | None,
    typer.Option(metavar="MODULE", help="A Python module that registers custom rules. Can be repeated."),
]


def vote(
    rollouts: _Paths,
    rule: _Rules = None,
    answers: _Answers = None,
    grader: _Grader = None,
    out: _Out = None,
    plugin: _Plugins = None,
) -> None:
    """Rerun voting on stored rollouts and compare vote rules. Generates nothing and needs no Ray, torch or vLLM.

    Each --rule is a rule name, optionally followed by settings to override. The built-in rules are majority, soft,
    balanced, resampled, restrain, scrl, novelty, fields, consensus, random, format_only, inverted, srt_compat and
    ttrl_compat.

    You can override the rule's own options and any field of voting.elect, voting.batch or voting.train. You can also
    override the settings `extractor`, `equivalence` and `truncated`. Use a dot for nested settings, as in
    elect.denominator, gate.max_agreement or equivalence.float_rounding. Values are YAML, and a comma inside brackets or
    quotes is part of the value.

    All other settings come from the run, or from the defaults if the input is not a run. Add preset=NAME to take them
    from a preset or configuration file instead. A run's own voting.rewards and voting.verifier are ignored. To apply
    them, pass a configuration that sets them with preset=. With preset=RUN/config.yaml, answers are read as in
    that run.

    \b
    Examples:
      quorum vote runs/my-run --rule majority --rule soft --rule majority,min_agreement=0.5
      quorum vote runs/my-run --rule majority,equivalence=math_verify,equivalence.float_rounding=3
      quorum vote samples.jsonl --rule majority,extractor=last_number --answers references.jsonl
      quorum vote runs/my-run --rule srt_compat,preset=srt_compat --rule ttrl_compat,preset=ttrl_compat
      quorum vote runs/my-run/groups/step-000012.b00.i00.parquet --rule soft,keep_fraction=0.5 --out votes.parquet
      quorum vote samples.parquet --plugin my_votes --rule my_rule,my_option=3

    \b
    The output has one row per rule, with these columns:
      labelled     Fraction of groups that got a pseudo-label.
      kept         Fraction of groups that stay in the batch.
      agreement    Mean fraction of the votes that went to the winning answer.
      reward       Mean reward of the completions in kept groups.
      advantage    Mean distance of such a reward from the mean of its group.
      label acc.   Fraction of pseudo-labels that match the ground truth.
      reward acc.  Fraction of completions in kept groups that are rewarded if and only if they are correct.
      abstained    Fraction of completions without an answer.
      answers      Mean number of distinct answers per group.
      seconds      Time spent extracting and comparing answers, selecting labels and computing rewards.

    The setting keep_fraction applies to each batch. For a run, a batch is the groups of one step. For a table of
    completions, all rows form one batch.

    The accuracies cover only prompts with a ground-truth answer. Those answers are loaded after voting, from --answers,
    the table's answer column or the run's dataset.

    The last line of output is RESULT followed by the same figures as JSON.
    """
    _check_out_path(out)
    if answers is not None and not answers.is_file():
        raise DataError(f"The file {answers} given to --answers does not exist. Check the path.")
    _vote(rollouts, rule or [], answers, grader, out, plugin or [])


def _vote(
    paths: Sequence[Path],
    rules: Sequence[str],
    answers: Path | None,
    grader: str | None,
    out: Path | None,
    modules: Sequence[str],
) -> None:
    from quorum.configs.load import import_plugins
    from quorum.configs.schema import Plugin
    from quorum.configs.secrets import refuse_secrets
    from quorum.data.ground_truth.answer_kinds import AnswerKind, answer_kind
    from quorum.orchestration.monitoring.audit.audit_scores import left_out_notes
    from quorum.orchestration.monitoring.audit.grader import Grader
    from quorum.voting.balance import is_balanced

    from ..offline.revote import Votes, find_rollouts, needs_tokens, parse_rules

    refuse_secrets({"--rule": list(rules)})  # Each rule is printed, and stored by --out.
    began = time.perf_counter()
    stored = find_rollouts(paths)
    _check_out_is_not_an_input(out, [*paths, *stored.paths, *([answers] if answers else [])])
    plugins = tuple(dict.fromkeys([*stored.plugins, *modules]))
    import_plugins(plugins)
    base = stored.section
    choices = parse_rules(rules, base)
    # A table has no settings, so only a rule can say that its answers are records, classes, queries or free text.
    sections = (base, *(choice.section for choice in choices))
    judged = next((one for one in sections if answer_kind(one) is not AnswerKind.SHORT), base)
    judged = judged if grader is None else judged.model_copy(update={"equivalence": Plugin(name=grader)})
    is_one_batch = any(choice.section.batch.keep_fraction < 1 or is_balanced(choice.section) for choice in choices)
    columns = stored.columns(choices)
    judge = Grader(judged, plugins, stored.config, columns, stored.declarations(), grader)
    with judge, Votes(choices, plugins) as votes:
        with Task(stored.count_groups(), "groups") as task:
            for part in stored.parts(with_tokens=needs_tokens(choices), is_one_batch=is_one_batch, columns=columns):
                votes.add(part)
                task.update(votes.num_groups)
        if not votes.num_groups:
            raise DataError(f"{paths[0]} contains no groups to vote on. Pass a run or file that has completions.")
        print_escaped(_describe_input(paths, votes.num_groups, sorted(votes.sizes), base), flush=True)
        if stored.config and not stored.config.data.shuffle and any(is_balanced(one.section) for one in choices):
            print_escaped("Note: the run was not shuffled. The rule balanced fails on prompts sorted by class.")
        if stored.config is not None and not stored.config.voting.uses_own_vote:
            name = stored.config.voting.labels.name
            print_escaped(
                f"Note: the run's label source ({name}) is not available offline, so each group uses its own vote."
            )
        if stored.config is not None and (stored.config.voting.rewards or stored.config.voting.verifier):
            print_escaped(
                "Note: the run's voting.rewards and voting.verifier are not applied by default, so labels and rewards "
                "can differ from those in training. To call the functions again, add preset=CONFIG_FILE to a --rule."
            )
        if stored.config is not None and stored.config.rollout.adaptive:
            print_escaped(
                "Note: the run used adaptive sampling. Its short groups vote with their few completions, and its "
                "skipped prompts are missing, so these results can differ from those of full groups."
            )
        if out is not None:
            votes.write(out)
            print_escaped(f"Wrote the votes to {out}")
        references, note = _load_ground_truth(stored, [*votes.asked], answers, judged)
        by = (
            f" Accuracies use the {judge.equivalence.name} equivalence (change it with --grader)."
            if references and answer_kind(judged) in (AnswerKind.SHORT, AnswerKind.TEXT)
            else ""
        )
        print_escaped(note + by)
        figures = votes.measure(references, judge)
    print_escaped("\n".join([_format_table(figures), *left_out_notes(len(judge.unusable_prompts))]))
    values = {
        "num_groups": votes.num_groups,
        "num_references": 0 if references is None else len(references),
        "rules": {name: {key: _round_float(value) for key, value in row.items()} for name, row in figures.items()},
        "seconds": time.perf_counter() - began,
    }
    print_result_line("vote", values)


def _load_ground_truth(stored: Any, groups: Sequence[Any], answers: Path | None, section: Any) -> tuple[Any, str]:
    """Load the ground-truth answers for `quorum vote`. Return (the answers or None, a message for the user).

    Args:
        stored: the `StoredRollouts` that were voted on.
        groups: the prompts that need an answer.
        answers: the --answers file, if given. Only then does a failure to load raise an error.
        section: the voting settings.
    """
    try:
        found = stored.references(groups, answers, section)
    except DataError as error:
        if answers is not None:
            raise
        return None, f"Accuracies are not shown because the ground-truth answers could not be loaded: {error}"
    if not len(found):
        return (
            None,
            "Accuracies are not shown because there are no ground-truth answers. Pass --answers FILE to add them.",
        )
    return found, f"{len(found):,} prompts have a ground-truth answer."


def _describe_input(paths: Sequence[Path], num_groups: int, sizes: Sequence[int], section: Any) -> str:
    k = f"{sizes[0]}" if len(sizes) == 1 else f"{sizes[0]} to {sizes[-1]}"
    name = str(paths[0]) if len(paths) == 1 else f"{len(paths)} files"
    changed = [
        f"{part}.{key}={value}"
        for part in ("elect", "batch", "train")
        for key, value in getattr(section, part).model_dump(exclude_defaults=True).items()
    ]
    reading = [f"extractor={section.extractor.name}", f"equivalence={section.equivalence.name}"]
    return (
        f"{name}: {num_groups:,} groups of {k} completions. Settings, unless a rule overrides them: "
        f"{', '.join([*reading, *changed])}"
    )


def _format_table(figures: Mapping[str, Mapping[str, Any]]) -> str:
    rows = [("rule", *(heading for heading, _ in _COLUMNS.values()))]
    for name, row in figures.items():
        cells = ("-" if row[key] is None else form.format(row[key]) for key, (_, form) in _COLUMNS.items())
        rows.append((name, *cells))
    return format_table(rows, of_numbers=True)


def _round_float(value: Any) -> Any:
    return round(value, 4) if isinstance(value, float) else value


def _check_out_path(out: Path | None) -> None:
    if out is not None and (out.is_dir() or not out.absolute().parent.is_dir()):
        raise ConfigError(f"--out must be a file in an existing directory, got {out}.")
    if out is not None:
        require_replaceable(out, "a result of `quorum vote`", has_columns("rule", "group_id", "rewards"))


def _check_out_is_not_an_input(out: Path | None, inputs: Sequence[Path]) -> None:
    """Raise `ConfigError` if the output path is an input file or lies inside an input directory."""
    if out is None:
        return
    read = {path.resolve() for path in inputs}
    if out.resolve() in read or any(path.is_dir() and out.resolve().is_relative_to(path) for path in read):
        raise ConfigError(
            f"--out {out} would overwrite an input file or write into an input directory. Choose another path."
        )
