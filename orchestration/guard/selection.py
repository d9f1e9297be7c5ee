"""Ranks a run's evaluated models, including the base model, for `checkpoint.keep_best` and `checkpoint.export=best`.

The ranking reads only logged metrics. It sees ground truth only as the audit's mean scores.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Self

from quorum.configs.schema import RunConfig

from ..records.evaluation_identity import last_graded_attempts
from ..records.export_evidence import has_enough_answers
from ..records.jsonl import is_evaluation, needs_reference
from ..records.run_reader import EVALUATIONS_FILE, RunReader
from ..records.selection_record import ACCURACY, Selection
from ..records.settings_log import read_log
from .diversity import DIVERSITY, DIVERSITY_NOISE
from .guard import HEALTH, rows_of_run

Metrics = Mapping[str, float]
GREEDY, SAMPLED = "eval/greedy_accuracy", "eval/average_accuracy"
_SCORES = (GREEDY, SAMPLED, "eval/reference_similarity")
MAX_GREEDY_LOSS = 0.015
"""The most greedy accuracy that a candidate may lose. Sampled accuracy often still rises while a collapse begins."""
MAX_DIVERSITY_LOSS = 0.04
"""The largest fraction of prompts that may move to the most common answers. Each moved prompt can be a new error."""
CLEAR = 1.5
"""The number of standard deviations from which a change is not taken for noise."""
NO_CHECKPOINT = "it has no checkpoint (see checkpoint.keep_best)"


@dataclass(frozen=True)
class Candidates:
    """The evaluated models of a run. The first one is the baseline, which is normally the base model."""

    evaluations: Mapping[int, Metrics]
    """The metrics of each evaluation, by step."""
    metric: str = "auto"
    """The value of `checkpoint.best_metric`."""
    may_use_answers: bool = True
    is_metric_automatic: bool = False
    """Whether Quorum has chosen `metric`. Too few answers then rank no model."""

    @classmethod
    def of_run(cls, path: Path, config: RunConfig) -> Self:
        """Read the evaluations that can be compared with the run's latest one."""
        evaluations = {
            step: row for step, row in rows_of_run(path, graded=last_graded_attempts(path)) if is_evaluation(row)
        }
        # The audit may have finished after the driver logged its row, or have scored it again with other answers.
        for step, (*_, scored) in RunReader(path).rows(EVALUATIONS_FILE).items():
            if step in evaluations:
                label_free = {name: value for name, value in evaluations[step].items() if not needs_reference(name)}
                scores = {name: value for name, value in scored.items() if needs_reference(name) and value is not None}
                evaluations[step] = label_free | scores
        # A rollback trains on from a kept checkpoint, so ground truth must not decide which ones are kept.
        may_use_answers = "rollback" not in config.guard.actions
        is_automatic = any(choice.setting == "checkpoint.best_metric" for choice in read_log(path).choices)
        return cls(evaluations, config.checkpoint.best_metric, may_use_answers, is_automatic)

    @property
    def basis(self) -> str:
        """The measure that ranks the candidates: `ACCURACY`, or the name of one metric."""
        if self.metric != "auto":
            return self.metric
        has_answers = SAMPLED in self._baseline and has_enough_answers(self._baseline)
        return ACCURACY if self.may_use_answers and has_answers else HEALTH

    @property
    def _baseline(self) -> Metrics:
        return self.evaluations[min(self.evaluations)]

    def score(self, step: int) -> float | None:
        """Return the score of the model after `step` steps, or None if that model is unscored or ruled out."""
        row = self.evaluations.get(step)
        if row is None or self._objection(row):
            return None
        if self.is_metric_automatic and needs_reference(self.metric) and not has_enough_answers(row):
            return None
        names = [name for name in _SCORES if name in self._baseline] if self.basis == ACCURACY else [self.basis]
        return fmean(row[name] for name in names) if row.keys() >= set(names) else None

    def best_of(self, steps: Iterable[int]) -> int | None:
        """Return the step with the highest score, or None if none is scored. The earlier one wins a tie."""
        scores = {step: score for step in sorted(steps) if (score := self.score(step)) is not None}
        return max(scores, key=scores.__getitem__, default=None)

    def select(self, saved: Collection[int]) -> Selection | None:
        """Select among the base model and the steps in `saved`. The earlier one wins a tie. None if none is scored."""
        best = self.best_of({0, *saved})
        if best is None:
            return None
        best_score = self.score(best) or 0.0
        ruled_out = {}
        for step, row in self.evaluations.items():
            if (score := self.score(step)) is None:
                ruled_out[step] = self._objection(row) or "its evaluation was not scored"
            elif score > best_score:
                ruled_out[step] = NO_CHECKPOINT
        return Selection(step=best, basis=self.basis, candidates=sorted(self.evaluations), ruled_out=ruled_out)

    def _objection(self, row: Metrics) -> str:
        """Return the reason to rule out a candidate whatever its score, or "" if there is none."""
        if self.metric not in ("auto", HEALTH):
            return ""
        gain = 0.0
        if self.basis == ACCURACY and GREEDY in row and GREEDY in self._baseline:
            gain = row[GREEDY] - self._baseline[GREEDY]
        if gain < -MAX_GREEDY_LOSS:
            return f"its greedy accuracy was {-100 * gain:.1f} points lower"
        if self.basis == ACCURACY and GREEDY not in self._baseline and SAMPLED in row:
            gain = row[SAMPLED] - self._baseline[SAMPLED]
        moved, margin = 1 - row.get(DIVERSITY, 1), CLEAR * row.get(DIVERSITY_NOISE, 0)
        # On imbalanced data, a move to the common answers can be right. Only a clear gain in accuracy shows that.
        if moved > max(MAX_DIVERSITY_LOSS, margin) and gain <= margin:
            return f"{moved:.0%} of its answers moved to the most common ones or disappeared"
        return ""
