"""Compares two evaluations of a run prompt by prompt, with confidence intervals for the changes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from quorum.orchestration.monitoring.metrics import majority_of
from quorum.orchestration.records.group_table import GroupFile, read_file
from quorum.orchestration.records.jsonl import Row

from ...types import Role
from ..paired import paired_difference, source_mean
from .run_view import Between, RunView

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
    "sizes",
    "representatives",
    "ineligible",
    "completions.finish_reason",
)


class Change(NamedTuple):
    """A fraction before and after training. `low` and `high` bound the 95% interval of `after - before`."""

    before: float
    after: float
    low: float
    high: float
    num_prompts: int

    @property
    def direction(self) -> int:
        """1 for a rise, -1 for a fall, and 0 if the change is within noise because its interval includes zero."""
        return (self.low > 0) - (self.high < 0)


@dataclass
class Evaluation:
    """The results of one evaluation for each prompt. If any prompt has ground truth, only such prompts are included."""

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

    def mean(self, measure: Measure) -> float | None:
        """Return the mean of a measure, with equal weight for each evaluation set. Return None if it is unknown."""
        values = self.values[measure]
        return source_mean([*values.values()], [self.sources[name] for name in values]) if values else None


def read_evaluation(view: RunView, step: int) -> Evaluation:
    """Read the evaluation that was made after `step` training steps."""
    found, scores = Evaluation(step), view.audited_prompts.get(step, {})
    if (file := view.files(Role.EVAL).get(step)) is not None:
        greedy = view.greedy_file(file)
        found.is_greedy = greedy == file
        _add_completions(found, file, scores, is_greedy=False)
        if greedy is not None:
            _add_completions(found, greedy, scores, is_greedy=True)
    for prompt_id, row in scores.items():
        found.sources[prompt_id] = row["data_source"]
        found.values["average"][prompt_id] = row["average_accuracy"]
        found.values["majority"][prompt_id] = float(row["is_correct"])
        if answered := found.values["answered"].get(prompt_id):
            found.values["right_if_answered"][prompt_id] = row["average_accuracy"] / answered
        # Earlier releases stored no `greedy_correct`, not even for a greedy evaluation.
        if found.is_greedy or "greedy_correct" in row:
            found.values["greedy"][prompt_id] = float(row.get("greedy_correct", row["is_correct"]))
    return found


def _add_completions(found: Evaluation, file: GroupFile, scores: Mapping[str, Row], *, is_greedy: bool) -> None:
    """Add the answers in `file` to `found`. If `scores` lists any prompts by ID, add only those prompts."""
    rows = [row for row in read_file(file.path, _COLUMNS).to_pylist() if row["answers"]]
    kept = [row for row in rows if not scores or row["prompt_id"] in scores]
    if not is_greedy:
        found.num_unscored = len(rows) - len(kept)
        found.num_completions = min((len(row["answers"]) for row in kept), default=0)
    answered = found.values["greedy_answered" if is_greedy else "answered"]
    cut_off = found.values["greedy_cut_off" if is_greedy else "cut_off"]
    answers = found.answers["greedy" if is_greedy else "majority"]
    for row in kept:
        prompt_id, count = row["prompt_id"], len(row["answers"])
        pairs = zip(row["completions"], row["answers"], strict=True)
        unanswered = [completion["finish_reason"] for completion, answer in pairs if answer is None]
        found.sources[prompt_id] = row["data_source"]
        answered[prompt_id], cut_off[prompt_id] = 1 - len(unanswered) / count, unanswered.count("length") / count
        answers[prompt_id] = majority_of(row)


@dataclass(frozen=True)
class Comparison:
    """An earlier and a later evaluation of the same run."""

    first: Evaluation
    last: Evaluation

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
        _, low, high = paired_difference(new, old, sources)
        return Change(source_mean(old, sources), source_mean(new, sources), low, high, len(common))

    def answer_pairs(self, kind: Literal["greedy", "majority"]) -> list[tuple[str | None, str | None]]:
        """Return the (earlier, later) answer of each prompt that both evaluations contain."""
        before, after = self.first.answers[kind], self.last.answers[kind]
        return [(before[name], after[name]) for name in after if name in before]


def compare(view: RunView, between: Between = None) -> Comparison | None:
    """Compare the evaluations at the two steps in `between`, by default the run's first and last evaluation.

    If any evaluation was scored against ground truth, the default considers only scored evaluations. The result is None
    if the run has fewer than two evaluations to compare.
    """
    steps = between or [row["step"] for row in view.evaluations] or [*view.evaluation_files]
    return Comparison(read_evaluation(view, steps[0]), read_evaluation(view, steps[-1])) if len(steps) > 1 else None
