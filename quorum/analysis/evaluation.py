"""Loads a stored evaluation prompt by prompt and compares two evaluations. Every verdict on training starts here."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any, Literal, NamedTuple

from quorum.data.ground_truth.answer_kinds import AnswerKind, answer_kind
from quorum.migration import counts_ties_as_wrong, migrated_prompt_score
from quorum.orchestration.monitoring.vote_metrics import majority_of
from quorum.orchestration.records.export_evidence import had_no_gradient
from quorum.orchestration.records.group_table import row_groups
from quorum.orchestration.records.jsonl import Row
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.setup.choosers import selection

from ..stats import Interval, paired_difference, source_mean
from ..text.questions import question_of_row
from ..types import Role
from ..utils.terminal import counted

Between = tuple[int, int] | None
"""The steps of the two evaluations to compare. None selects those of `RunReader.compared_steps`."""
Measure = Literal[
    "greedy", "average", "majority", "answered", "cut_off", "right_if_answered", "greedy_answered", "greedy_cut_off"
]
"""A fraction that is measured for each evaluation prompt.

- `greedy`, `average` and `majority` are the accuracies of greedy decoding, one sampled answer and the majority answer.
- `answered` is the fraction of completions that have an answer.
- `cut_off` is the fraction of completions that reached the length limit and have no answer.
- `right_if_answered` is the accuracy among the completions that have an answer.
- `greedy_answered` and `greedy_cut_off` are `answered` and `cut_off` for the greedy completion.
"""
_COLUMNS = (
    "prompt_id",
    "data_source",
    "answers",
    "cluster",
    "sizes",
    "representatives",
    "ineligible",
    "completions.finish_reason",
)
CONTROLS = {"format-only": "format_only", "random": "random"}
"""The two controls of `quorum controls`, as {name of the control: value of `voting.rule`}."""
NO_SIGNAL = "no step had a learning signal"
NO_SIGNAL_ADVICE = (
    "The gradient is zero if the completions of each prompt get equal rewards, as in a unanimous or tied vote. Raise "
    "rollout.temperature or rollout.completions_per_prompt, or use harder prompts."
)
TRUNCATION_ADVICE = "For a fair comparison, raise evaluation.max_completion_tokens."
MANY_CUT_OFF = 0.1
"""A note about the length limit is added if the limit cut off at least this fraction of the completions."""
MOSTLY_TRUNCATION = 0.5
"""A verdict names truncation in its first sentence if truncation accounts for at least this fraction of a gain."""


def model_name(step: int) -> str:
    """Return a phrase that names the model after `step` training steps."""
    return f"the model after {counted(step, 'step')}" if step else "the base model"


def lacks_signal(run: RunReader) -> bool:
    """Return whether a run trained, but the gradient of every step was zero. A run without metrics gives False."""
    return run.config.run.mode != "rollout_only" and had_no_gradient(run)


def is_control(run: RunReader) -> bool:
    """Return whether a run's rule is a control, which does not reward agreement with the pseudo-label."""
    return selection.is_control(run.config)


def wrong_labels_caveat(run: RunReader) -> str:
    """Return a clause for a verdict if the audit found most of the run's pseudo-labels wrong, or else ""."""
    accuracies = run.series("audit/label_accuracy")
    counts = {step: count for step, count in run.series("audit/num_labels").items() if step in accuracies}
    total = round(sum(counts.values()))
    right = round(sum(count * accuracies[step] for step, count in counts.items()))
    is_free_text = answer_kind(run.config.voting) is AnswerKind.TEXT  # Such labels rarely match in full.
    if 2 * right >= total or is_control(run) or is_free_text:
        return ""
    return f"most pseudo-labels were wrong ({right:,} of {total:,} matched the ground truth)"


def has_earlier_tie_rule(run: RunReader) -> bool:
    """Return whether any of the run's stored evaluations counts a tied vote as wrong."""
    return any(counts_ties_as_wrong(row) for rows in run.audited_prompts.values() for row in rows.values())


def truncation_gain(gain: float, truncated_before: float, truncated_after: float) -> float:
    """Return the part of one prompt's gain or loss that the change in its fraction of truncated completions allows."""
    finished = truncated_before - truncated_after
    return min(max(gain, min(finished, 0)), max(finished, 0))


def describe_truncation(gain: float, part: float, whose: str = "the base model") -> str:
    """Return a clause for a verdict if `part`, which truncation accounts for, is at least half of `gain`, or else "".

    Example:
        >>> describe_truncation(0.4, 0.3), describe_truncation(0.4, 0.1)
        ('75% of the gain comes from prompts on which the length limit cut off the base model', '')
    """
    if not 0 < MOSTLY_TRUNCATION * gain <= part:
        return ""
    return f"{min(1, part / gain):.0%} of the gain comes from prompts on which the length limit cut off {whose}"


class Change(NamedTuple):
    """A fraction before and after training."""

    before: float
    after: float
    difference: Interval
    num_prompts: int
    from_truncation: float
    """The part of the difference that comes from completions that reached the length limit in only one evaluation."""

    @property
    def direction(self) -> int:
        """1 for a rise, -1 for a fall, and 0 if the change is within noise because its interval includes zero."""
        return self.difference.direction

    def truncation_caveat(self, whose: str = "the base model") -> str:
        """Return a clause for a verdict if the fraction clearly rose, but mostly through less truncation, or ""."""
        return describe_truncation(self.difference.value, self.from_truncation, whose) if self.direction > 0 else ""


@dataclass
class Evaluation:
    """The results of one evaluation for each prompt. If any prompt has ground truth, only such prompts are included.

    `read_evaluation` averages the copies of a question in an evaluation set, and stores them under one of their IDs.
    """

    step: int
    """The number of training steps before the evaluation."""
    is_greedy: bool = False
    """Whether the evaluation used only greedy decoding."""
    num_completions: int = 0
    """The number of completions per prompt."""
    num_unscored: int = 0
    """The number of prompts that are left out because they have no usable ground truth."""
    sources: dict[str, str] = field(default_factory=dict)
    """Maps a prompt ID to the name of its evaluation set."""
    values: dict[Measure, dict[str, float]] = field(default_factory=lambda: defaultdict(dict))
    """Maps each measure to its value by prompt ID. Prompts for which it is unknown are omitted."""
    answers: dict[str, dict[str, str | None]] = field(default_factory=lambda: defaultdict(dict))
    """Maps "greedy" and "majority" to that kind of answer by prompt ID. None stands for a tie or a missing answer."""
    truncated: dict[Measure, dict[str, float]] = field(default_factory=lambda: defaultdict(dict))
    """Maps "greedy" and "average" to the fraction of completions that reached the length limit, by prompt ID.

    Unlike `cut_off`, this fraction includes completions from which an answer was extracted.
    """
    votes: dict[str, Sequence[int]] = field(default_factory=dict)
    """Maps a prompt ID to the number of votes for each of its distinct answers."""
    questions: dict[str, str] = field(default_factory=dict)
    """Maps a prompt ID to a key that all copies of its question share, even in other evaluation sets."""

    @property
    def model_name(self) -> str:
        """A phrase that names the evaluated model."""
        return model_name(self.step)

    def num_samples(self, measure: Measure) -> int:
        """Return the number of completions whose mean is a prompt's value of `measure`."""
        return max(1, self.num_completions) if measure in ("average", "answered", "cut_off") else 1

    def mean(self, measure: Measure) -> float | None:
        """Return the mean of a measure, with equal weight for each evaluation set. Return None if it is unknown."""
        values = self.values[measure]
        return source_mean([*values.values()], [self.sources[name] for name in values]) if values else None


def read_evaluation(run: RunReader, step: int, scores: Mapping[str, Row] | None = None) -> Evaluation:
    """Read the evaluation that was made after `step` training steps.

    `scores` replaces the run's own rows of `audit/prompts.jsonl` for that evaluation, by prompt ID.
    """
    found, scores = Evaluation(step), run.audited_prompts.get(step, {}) if scores is None else scores
    if (file := run.files(Role.EVAL).get(step)) is not None:
        greedy = run.greedy_file(file)
        found.is_greedy = greedy == file
        _add_completions(found, file.path, scores, is_greedy=False)
        if greedy is not None:
            _add_completions(found, greedy.path, scores, is_greedy=True)
    for prompt_id, stored in scores.items():
        row = migrated_prompt_score(stored, is_greedy=found.is_greedy)
        found.sources[prompt_id] = row["data_source"]
        found.values["average"][prompt_id] = row["average_accuracy"]
        found.values["majority"][prompt_id] = row["majority_accuracy"]
        if answered := found.values["answered"].get(prompt_id):
            found.values["right_if_answered"][prompt_id] = row["average_accuracy"] / answered
        if (is_correct := row.get("greedy_correct")) is not None:
            found.values["greedy"][prompt_id] = float(is_correct)
    _merge_copies(found)
    return found


def _merge_copies(found: Evaluation) -> None:
    """Keep one copy of each question per evaluation set. It keeps its answers, and gets the copies' mean values."""
    copies = defaultdict(list)
    for name, source in found.sources.items():
        copies[source, found.questions.get(name, name)].append(name)
    details: list[dict[str, Any]] = [found.sources, found.questions, found.votes, *found.answers.values()]
    for kept, *others in (sorted(names) for names in copies.values() if len(names) > 1):
        for values in (*found.values.values(), *found.truncated.values()):
            if known := [values.pop(name) for name in (kept, *others) if name in values]:
                values[kept] = fmean(known)
        for by_prompt in details:
            for name in others:
                by_prompt.pop(name, None)


def voted_groups(path: Path, columns: Sequence[str] = ()) -> Iterator[Row]:
    """Yield the rows of an evaluation's file whose answers were extracted. `columns` names further columns to read."""
    return (row for part in row_groups(path, (*_COLUMNS, *columns)) for row in part.to_pylist() if row["answers"])


def _add_completions(found: Evaluation, path: Path, scores: Mapping[str, Row], *, is_greedy: bool) -> None:
    """Add the answers in the file `path` to `found`. If `scores` lists any prompts by ID, add only those prompts."""
    rows = list(voted_groups(path, ["prompt_text", "question_hash"]))
    questions = {row["prompt_id"]: question_of_row(row) for row in rows}
    kept = [row for row in rows if not scores or row["prompt_id"] in scores]
    if not is_greedy:
        found.num_unscored = len(set(questions.values()) - {questions[row["prompt_id"]] for row in kept})
        found.num_completions = min((len(row["answers"]) for row in kept), default=0)
        found.votes = {row["prompt_id"]: row["sizes"] for row in kept}
    answered = found.values["greedy_answered" if is_greedy else "answered"]
    cut_off = found.values["greedy_cut_off" if is_greedy else "cut_off"]
    answers = found.answers["greedy" if is_greedy else "majority"]
    for row in kept:
        prompt_id, ends = row["prompt_id"], [completion["finish_reason"] for completion in row["completions"]]
        unanswered, count = [end for end, cluster in zip(ends, row["cluster"], strict=True) if cluster < 0], len(ends)
        found.sources[prompt_id], found.questions[prompt_id] = row["data_source"], questions[prompt_id]
        answered[prompt_id], cut_off[prompt_id] = 1 - len(unanswered) / count, unanswered.count("length") / count
        answers[prompt_id] = majority_of(row)
        found.truncated["greedy" if is_greedy else "average"][prompt_id] = ends.count("length") / count


@dataclass(frozen=True)
class EvaluationPair:
    """An evaluation that serves as the baseline, and an evaluation that is compared with it."""

    first: Evaluation
    last: Evaluation
    num_candidates: int = 1
    """The number of trained models from which `last` was selected on the same prompts. Intervals widen with it."""
    prompt_kind: str = "held-out"
    """The word with which a verdict describes the prompts."""

    def change(self, measure: Measure, source: str | None = None, baseline: Measure | None = None) -> Change | None:
        """Return how a measure changed, over the prompts that have it in both evaluations, or None if there are none.

        Args:
            source: the only evaluation set to include. None includes all sets, with equal weight.
            baseline: the measure to take from the earlier evaluation, if it differs from `measure`.
        """
        before, after = self.first.values[baseline or measure], self.last.values[measure]
        common = [name for name in after if name in before and source in (None, self.last.sources[name])]
        if not common:
            return None
        old, new = ([values[name] for name in common] for values in (before, after))
        sources = [self.last.sources[name] for name in common]
        questions = [self.last.questions.get(name, name) for name in common]
        cut_old, cut_new = self.first.truncated[baseline or measure], self.last.truncated[measure]
        parts = [truncation_gain(after[one] - before[one], cut_old.get(one, 0), cut_new.get(one, 0)) for one in common]
        mean_old, mean_new, part = (source_mean(values, sources, questions) for values in (old, new, parts))
        num_samples = min(self.first.num_samples(baseline or measure), self.last.num_samples(measure))
        difference = paired_difference(new, old, sources, questions, num_samples, self.num_candidates)
        return Change(mean_old, mean_new, difference, len(set(questions)), part)

    def truncation_caveat(self) -> str:
        """Return a clause for a verdict if a gain in greedy, or else sampled, accuracy mostly comes from truncation."""
        gain = next((one for one in (self.change("greedy"), self.change("average")) if one and one.direction), None)
        return gain.truncation_caveat(self.first.model_name) if gain else ""

    def answer_pairs(self, kind: Literal["greedy", "majority"]) -> list[tuple[str | None, str | None]]:
        """Return the (earlier, later) answer of each prompt that both evaluations contain."""
        before, after = self.first.answers[kind], self.last.answers[kind]
        return [(before[name], after[name]) for name in after if name in before]


def compare_evaluations(run: RunReader, between: Between = None) -> EvaluationPair | None:
    """Compare the evaluations at the two steps in `between`, by default the baseline and the judged model.

    The default gives None unless the judged model is the later one, and both were evaluated and scored alike.
    """
    first, last = run.compared_steps(between)
    steps = {row["step"] for row in run.evaluations} or run.evaluation_files.keys()
    if between is None and not (first < last and last in steps):
        return None
    candidates = [] if run.selection is None else [step for step in run.selection.candidates if step > first]
    return EvaluationPair(read_evaluation(run, first), read_evaluation(run, last), max(1, len(candidates)))
