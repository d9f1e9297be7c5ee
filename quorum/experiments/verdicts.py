"""Judges each arm of an experiment against the first, and presents the result as sentences, a table and plots."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from statistics import fmean

from quorum.configs.experiment import ExperimentConfig

from ..analysis.charts import MAX_INTERVALS, interval_chart, share
from ..stats import format_difference
from .comparison import Comparison
from .figures import ACCURACY, GREEDY, Runs, compare_final

TABLE_HEAD = ("arm", "verdict", "accuracy", "this arm", "first arm", "difference in points", "95% interval", "prompts")
NOTE = (
    "Each arm's last weights are compared with those of the first arm, on the held-out prompts that they share. An arm "
    "is better or worse if its whole interval is above or below zero. The verdict uses greedy accuracy if every run "
    "has it."
)
_MEASURES = {"greedy": GREEDY, "sampled": ACCURACY}


@dataclass(frozen=True, slots=True)
class Verdicts:
    """The comparisons of an experiment's arms with its first evaluated arm."""

    baseline: str
    by_arm: Mapping[str, Mapping[str, Comparison]]
    """Each other arm's comparisons by measure. The first one decides. An arm without shared prompts has none."""

    def sentences(self) -> list[str]:
        """Return the verdict on each arm in words."""
        return [self._describe(arm) for arm in self.by_arm]

    def _describe(self, arm: str) -> str:
        if not self.by_arm[arm]:
            return f"{arm} cannot be compared with {self.baseline}, because they share no prompts with ground truth."
        measure, found = next(iter(self.by_arm[arm].items()))
        relation = "is not clearly better or worse" if found.outcome == "undecided" else f"is {found.outcome}"
        return (
            f"{arm} {relation} than {self.baseline}: {format_difference(found.difference)} of {measure} accuracy. "
            f"The interval covers {found.coverage(arm, self.baseline)}."
        )

    def rows(self) -> list[list[str]]:
        """Return one row per arm and measure, for the columns in `TABLE_HEAD`."""
        rows = []
        for arm, comparisons in self.by_arm.items():
            for index, (measure, found) in enumerate(comparisons.items()):
                value, low, high = (f"{100 * one:+.1f}" for one in found.difference)
                verdict = "" if index else found.outcome
                means = [share(fmean(found.means)), share(fmean(found.baseline_means))]
                rows.append([arm, verdict, measure, *means, value, f"{low} to {high}", f"{found.num_prompts:,}"])
        return rows

    def charts(self) -> list[tuple[str, str]]:
        """Plot the differences with their intervals. Return (title, SVG) pairs."""
        plots = []
        for measure in _MEASURES:
            intervals = [(arm, found[measure].difference) for arm, found in self.by_arm.items() if measure in found]
            title = f"{measure.capitalize()} accuracy minus that of {self.baseline}"
            for start in range(0, len(intervals), MAX_INTERVALS):
                plots.append((title, interval_chart(dict(intervals[start : start + MAX_INTERVALS]))))
        return plots

    def figures(self) -> dict[str, object]:
        """Return each arm's deciding comparison, for the RESULT line."""
        deciding = {arm: next(iter(found.items())) for arm, found in self.by_arm.items() if found}
        return {
            arm: {"against": self.baseline, "measure": measure, "outcome": one.outcome, "difference": one.difference}
            for arm, (measure, one) in deciding.items()
        }


def judge_arms(experiment: ExperimentConfig, runs: Runs) -> Verdicts:
    """Compare each arm that has finished runs with the first evaluated arm, once that has finished runs too."""
    evaluated = [name for name, arm in experiment.arms.items() if arm.evaluate]
    if not evaluated or evaluated[0] not in runs:
        return Verdicts("", {})
    baseline, *others = (name for name in evaluated if name in runs)
    # The main evaluation of such an experiment is greedy, so it has no sampled accuracy.
    measures = _MEASURES if experiment.evaluation.temperatures[0] else {"greedy": ACCURACY}
    by_arm = {}
    for arm in others:
        found = {measure: compare_final(runs[arm], runs[baseline], metric) for measure, metric in measures.items()}
        by_arm[arm] = {measure: one for measure, one in found.items() if one is not None}
    return Verdicts(baseline, by_arm)
