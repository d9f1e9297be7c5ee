"""Compares the models of two finished runs, for `quorum report A B`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from quorum.orchestration.config_loader import registries
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_reader import RunReader

from ..analysis.evaluation import Measure, model_name, read_evaluation
from ..analysis.rescoring import RescoredRun, grading_for
from ..analysis.run_questions import evaluated_questions
from ..errors import ConfigError, DataError
from ..utils.terminal import format_table, shell_quote
from .comparison import RunScores, compare_runs
from .verdicts import TABLE_HEAD, Verdicts

_MEASURES: Mapping[str, Measure] = {"greedy": "greedy", "sampled": "average"}
_SAMPLING = {"temperature", "top_p", "top_k", "min_p"}


def compare_two_runs(paths: Mapping[str, Path]) -> str:
    """Return the verdict on the second run's exported model against the first's. `paths` holds both runs by name.

    Raises:
        ConfigError: Both names are the same, or grading needs plug-ins that the user has not approved.
        DataError: A run is unfinished or has no evaluation of its model.
    """
    if len(paths) < 2:
        raise ConfigError(f"Cannot compare {next(iter(paths))} with itself. Name two different runs.")
    runs = {name: RunReader(path) for name, path in paths.items()}
    steps = {name: _compared_step(name, run) for name, run in runs.items()}
    notes = [_describe_side(name, run, steps[name]) for name, run in runs.items()]
    for path in paths.values():
        stored_config(path, (), registries())  # Grading runs the plug-ins, which need the user's approval.
    grading = grading_for(list(runs.values()))
    runs = {name: RescoredRun(path, grading, [steps[name]]) for name, path in paths.items()}
    first, second = (run.config for run in runs.values())
    if first.evaluation_completion_tokens != second.evaluation_completion_tokens:
        notes.append(f"Both were graded with the lower of their limits, {grading.max_tokens:,} tokens per completion.")
    is_sampled_alike = first.evaluation.model_dump(include=_SAMPLING) == second.evaluation.model_dump(include=_SAMPLING)
    titles = list(_MEASURES) if is_sampled_alike and first.evaluation.temperature else ["greedy"]
    baseline, other = runs
    scores = {name: _scores(run, steps[name]) for name, run in runs.items()}
    found = {title: compare_runs([scores[other][title]], [scores[baseline][title]]) for title in titles}
    verdicts = Verdicts(baseline, {other: {title: one for title, one in found.items() if one is not None}})
    head = ("run", *TABLE_HEAD[1:3], other, baseline, *TABLE_HEAD[5:])
    table = [format_table([head, *rows], of_numbers=True)] if (rows := verdicts.rows()) else []
    said = verdicts.sentences() if rows else _explain_no_verdict(runs, is_sampled_alike=is_sampled_alike)
    return "\n".join([*said, "", *table, *notes])


def _explain_no_verdict(runs: Mapping[str, RunReader], *, is_sampled_alike: bool) -> list[str]:
    """Say why two runs cannot be compared, and what the user can do instead."""
    baseline, other = runs
    first, second = (shell_quote(run.path) for run in runs.values())
    problem = f"{other} cannot be compared with {baseline}, because they"
    if not is_sampled_alike and not all(run.greedy_files() for run in runs.values()):
        return [
            f"{problem} sampled their evaluations differently, and one has no greedy answers.",
            "Score both models with `quorum eval`, and compare those two results.",
        ]
    return [
        f"{problem} share no prompts with ground truth.",
        f"To judge each against its base model, run `quorum review {first}` and `quorum review {second}`.",
        f"To read their answers side by side, run `quorum inspect {first} --against {second}`.",
    ]


def _compared_step(name: str, run: RunReader) -> int:
    """Return the step of the run's judged model. Raise DataError if it has no evaluation."""
    if run.info.get("state") not in ("done", "stopped"):
        raise DataError(f"Run {name} has not finished, so it has no model to compare. Resume it, or wait for its end.")
    if not run.evaluation_files:
        raise DataError(f"Run {name} has no evaluation to compare. Score its model with `quorum eval` instead.")
    if run.config.run.mode != "train" or not run.steps_done:
        return min(run.evaluation_files)
    if run.judged_step not in run.evaluation_files:
        raise DataError(
            f"Run {name} has exported {model_name(run.judged_step)}, but holds no evaluation of it. Score that model "
            "with `quorum eval` instead."
        )
    return run.judged_step


def _describe_side(name: str, run: RunReader, step: int) -> str:
    if not run.steps_done:
        return f"{name} stands for {run.config.model.path}."
    sentence = f"{name} stands for {model_name(step)}."
    if run.partial_overlap:
        num_shared, total = run.partial_overlap
        return f"{sentence} Its training included {num_shared:,} of its {total:,} evaluation prompts."
    if not run.holds_out_prompts:
        return f"{sentence} It was evaluated on its training prompts."
    return f"{sentence} It was selected on these prompts, which favors it." if run.selection and step else sentence


def _scores(run: RunReader, step: int) -> dict[str, RunScores]:
    evaluation, questions = read_evaluation(run, step), evaluated_questions(run, step)
    return {
        title: RunScores(evaluation.values[measure], evaluation.sources, questions, evaluation.num_samples(measure))
        for title, measure in _MEASURES.items()
    }
