"""Judges each arm of an experiment against the first, and presents the result as sentences, a table and plots."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from statistics import fmean

from quorum.configs.experiment import ExperimentConfig

from ..analysis.charts import MAX_INTERVALS, interval_chart, share
from ..stats import format_difference
from .comparison import MIN_SEEDS, Comparison
from .figures import ACCURACY, GREEDY, Runs, compare_final

TABLE_HEAD = ("arm", "verdict", "accuracy", "this arm", "first arm", "difference in points", "95% interval", "prompts")
NOTE = (
    "Each arm's last weights are compared with those of the first arm, on the held-out questions that they share. An "
    "arm is better or worse if its whole interval is above or below zero. The verdict uses greedy accuracy if every "
    f"run has it. With fewer than {MIN_SEEDS} seeds, it describes only these models."
)
_MEASURES = {"greedy": GREEDY, "sampled": ACCURACY}


@dataclass(frozen=True, slots=True)
class Verdicts:
    """The comparisons of an experiment's arms with its first evaluated arm."""

    baseline: str
    by_arm: Mapping[str, Mapping[str, Comparison]]
    """Each other arm's comparisons by measure. The first one decides. An arm without shared prompts has none."""
    graded_differently: Collection[str] = ()

    def sentences(self) -> list[str]:
        """Return the verdict on each arm in words."""
        return [self._describe(arm) for arm in self.by_arm]

    def _describe(self, arm: str) -> str:
        if arm in self.graded_differently:
            return (
                f"{arm} cannot be compared with {self.baseline}, because they read answers differently, and their "
                "published results hold no completions to grade again."
            )
        if not self.by_arm[arm]:
            return f"{arm} cannot be compared with {self.baseline}, because they share no prompts with ground truth."
        measure, found = next(iter(self.by_arm[arm].items()))
        relation = "not clearly better or worse" if found.outcome == "undecided" else found.outcome
        difference = f"{format_difference(found.difference)} of {measure} accuracy"
        for name, one in self.by_arm[arm].items():
            if one.outcome not in (found.outcome, "undecided"):
                difference += f", but {one.outcome} by {name} accuracy, with {format_difference(one.difference)}"
        coverage = f"The interval covers {found.coverage(arm, self.baseline)}."
        if found.scope == "method":
            return f"{arm} is {relation} than {self.baseline}: {difference}. {coverage}"
        subject = f"The model of {arm} is" if len(found.means) == 1 else f"The models of {arm} are"
        other = "that" if len(found.baseline_means) == 1 else "those"
        return (
            f"{subject} {relation} than {other} of {self.baseline}: {difference}. {coverage} A verdict about the "
            f"method needs {MIN_SEEDS} seeds on each side."
        )

    def rows(self) -> list[list[str]]:
        """Return one row per arm and measure, for the columns in `TABLE_HEAD`."""
        rows = []
        for arm, comparisons in self.by_arm.items():
            for index, (measure, found) in enumerate(comparisons.items()):
                value, low, high = (f"{100 * one:+.1f}" for one in found.difference)
                scope = " (these models)" if found.scope == "models" else ""
                verdict = "" if index else found.outcome + scope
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
            | {"scope": one.scope}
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
    unequal = [arm for arm in others if len({run.extractors for run in (*runs[arm], *runs[baseline])} - {""}) > 1]
    by_arm: dict[str, dict[str, Comparison]] = {}
    for arm in others:
        found = {measure: compare_final(runs[arm], runs[baseline], metric) for measure, metric in measures.items()}
        by_arm[arm] = {measure: one for measure, one in found.items() if one is not None and arm not in unequal}
    return Verdicts(baseline, by_arm, unequal)
