"""Selects the prompts to judge, and turns their judgements into a verdict on each checkpoint."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import islice
from typing import Any, Literal

from quorum.orchestration.records.export_evidence import MIN_HELD_OUT

from ...stats import Interval, estimate_change, format_difference
from ..evaluation import NO_SIGNAL, NO_SIGNAL_ADVICE, TRUNCATION_ADVICE, describe_truncation, truncation_gain
from .items import BASE, Item, baseline_name
from .judgements import Judgements

CONFIDENCE = 0.95
DEFAULT_COUNT = 50
"""The default number of prompts to judge."""
TABLE_HEAD = ("model", "verdict", "change (points)", "95% interval", "changed answers", "judged", "gained", "lost")


@dataclass(frozen=True, slots=True)
class Comparison:
    """How the greedy answers of the model at one training step compare with those of the baseline.

    The baseline is the base model. In a fork with other data, the starting point stands for the base model.
    """

    step: int
    verdict: Literal["better", "worse", "undecided"]
    change: float
    """The estimated accuracy of this model minus that of the base model. A value of 0.1 means 10 percentage points."""
    low: float
    """The lower bound of the confidence interval of `change`."""
    high: float
    """The upper bound of the confidence interval of `change`."""
    num_changed: int
    """The number of held-out prompts on which this model and the base model give different answers."""
    num_judged: int
    """The number of selected, changed prompts that have a yes or no for both answers."""
    num_unknown: int
    """The number of selected, changed prompts that lack a yes or no for an answer. They widen the interval."""
    num_gained: int
    """The number of judged prompts that only this model answers correctly."""
    num_lost: int
    """The number of judged prompts that only the base model answers correctly."""
    num_newly_answered: int
    """The number of gained prompts for which the base model's completion contains no answer at all."""
    num_from_truncation: int = 0
    """The gained prompts on which only the base model reached the length limit, minus the opposite lost prompts."""

    @property
    def caveat(self) -> str:
        """A clause that says so if this model is better mostly because the base model's answers were truncated."""
        gain = self.num_gained - self.num_lost
        return describe_truncation(gain, self.num_from_truncation) if self.verdict == "better" else ""


@dataclass(frozen=True, slots=True)
class ReviewResult:
    """The comparison of each reviewed checkpoint with the base model."""

    num_prompts: int
    """The number of held-out prompts."""
    num_selected: int
    """The number of prompts that were selected for judging."""
    num_pending: int
    """The number of selected prompts that still have an answer to judge."""
    num_unused: int
    """The number of prompts that are fully judged but do not count, because this review did not select them."""
    comparisons: tuple[Comparison, ...]
    """One comparison per checkpoint, in step order. With 95% confidence, all intervals contain their true change."""
    judges: dict[str, int]
    """The number of answers that each judge decided. A judge is "person", "references" or the name of a grader."""
    has_signal: bool = True
    """False if the gradient of every training step was zero."""
    exported_step: int | None = None
    """The step of the model that the run has exported, if it has finished."""
    baseline_step: int = BASE
    """The step of the model that stands for the base model. It is above 0 only in a fork with other data."""

    @property
    def final(self) -> Comparison:
        """The comparison for the exported model, or for the latest checkpoint if the review has none for the export."""
        return next((one for one in self.comparisons if one.step == self.exported_step), self.comparisons[-1])

    @property
    def recommended_step(self) -> int:
        """The step with the largest gain among those shown to be better, or the baseline's if there is none."""
        better = [(one.change, one.step) for one in self.comparisons if one.verdict == "better"]
        return max(better, default=(0.0, self.baseline_step))[1]

    def headline(self) -> str:
        """State the verdict on the `final` model in one sentence."""
        final, model = self.final, f"model at step {self.final.step} is"
        why = f"greedy accuracy changed by {format_difference(Interval(final.change, final.low, final.high))}"
        baseline = baseline_name(self.baseline_step)
        if final.verdict != "undecided":
            caveat = final.caveat.replace(baseline_name(BASE), baseline)
            said = f"the {model} {final.verdict} than {baseline}" + (caveat and f", but {caveat}")
        else:
            said = f"it is undecided whether the {model} better than {baseline}"
            if not final.num_judged:
                why = "no changed answer has been judged" if final.num_changed else "no held-out answer changed"
        return f"{said if self.has_signal else f'{NO_SIGNAL}, and {said}'}: {why}.".capitalize()

    def table_rows(self) -> list[tuple[str, ...]]:
        """Return one row of text cells per checkpoint, for the columns in `TABLE_HEAD`."""
        return [
            (
                f"step {one.step}",
                one.verdict,
                f"{100 * one.change:+.1f}" if one.num_judged or not one.num_changed else "unknown",
                f"{100 * one.low:+.1f} to {100 * one.high:+.1f}",
                f"{one.num_changed:,} of {self.num_prompts:,}",
                *(f"{number:,}" for number in (one.num_judged, one.num_gained, one.num_lost)),
            )
            for one in self.comparisons
        ]

    def notes(self) -> list[str]:
        """Return sentences that explain the limits of the result and how to narrow its interval."""
        final, notes = self.final, [] if self.has_signal else [NO_SIGNAL_ADVICE]
        notes += [TRUNCATION_ADVICE] if final.caveat else []
        if (widest := max(self.comparisons, key=lambda one: one.num_unknown)).num_unknown:
            notes.append(
                f"Prompts that are unjudged or were skipped for step {widest.step}: {widest.num_unknown}. The interval "
                "allows for any outcome on them, so judging them would narrow it."
            )
        if self.num_unused:
            notes.append(
                f"Judged prompts that do not count because they are not among the {self.num_selected} selected ones: "
                f"{self.num_unused}. If you judged them with a larger --count, give that option again."
            )
        if final.num_newly_answered:
            notes.append(
                f"At step {final.step}, {final.num_newly_answered} of the {final.num_gained} gained prompts had no "
                f"answer from {baseline_name(self.baseline_step)}. Such gains may come only from learning the answer "
                "format or length limit."
            )
        if final.verdict == "undecided" and not final.num_unknown:
            notes.append(
                "A larger --count gives a narrower interval. Raise it only once, because every further attempt makes a "
                "wrong verdict more likely."
                if final.num_judged < final.num_changed
                else "No changed answer is left to judge. For a narrower interval, give more prompts with --prompts."
            )
        if not self.num_pending and final.num_judged < MIN_HELD_OUT:
            more = "a larger --count" if final.num_judged < final.num_changed else "more prompts with --prompts"
            notes.append(f"Fewer than {MIN_HELD_OUT} judged prompts cannot verify an export. Give {more}.")
        if len(self.comparisons) > 1:
            notes.append(f"The intervals are widened, so that 95% confidence applies to all {len(self.comparisons)}.")
        if self.judges:
            notes.append("Answers judged: " + ", ".join(f"{n:,} by {name}" for name, n in self.judges.items()) + ".")
        return notes

    def as_dict(self) -> dict[str, Any]:
        """Return the result as JSON values. The top-level verdict and change describe the `final` model."""
        final = {name: getattr(self.final, name) for name in ("step", "verdict", "change", "low", "high")}
        return final | {"recommended_step": self.recommended_step} | asdict(self)


def select(items: Sequence[Item], count: int) -> list[Item]:
    """Return the first `count` prompts on which any two models disagree. `items` must be in random order."""
    return list(islice((item for item in items if item.is_disputed), count))


def compare(
    items: Sequence[Item], judgements: Judgements, count: int = DEFAULT_COUNT, *, has_signal: bool = True
) -> ReviewResult:
    """Compare each checkpoint with the base model, using the judgements made so far.

    Args:
        items: all held-out prompts with the models' answers, in random order.
        judgements: which answers are correct.
        count: the number of prompts that the judge was asked to judge.
        has_signal: whether any training step had a gradient.
    """
    selected = select(items, count)
    baseline, *steps = sorted(items[0].chosen)
    confidence = 1 - (1 - CONFIDENCE) / len(steps)  # This is the Bonferroni correction.
    found = (judgements.find(item, index) for item in selected for index in range(len(item.answers)))
    return ReviewResult(
        num_prompts=len(items),
        num_selected=len(selected),
        num_pending=sum(not judgements.has_all(item) for item in selected),
        num_unused=sum(map(judgements.has_all, select(items, len(items))[count:])),
        comparisons=tuple(_compare_step(items, selected, judgements, step, confidence) for step in steps),
        judges=dict(Counter(one.judge for one in found if one and one.is_correct is not None)),
        has_signal=has_signal,
        baseline_step=baseline,
    )


def _compare_step(
    items: Sequence[Item], selected: Sequence[Item], judgements: Judgements, step: int, confidence: float
) -> Comparison:
    # The sample is fixed before any judgement. If it ended at the last judged prompt, a judge could stop after a lucky
    # streak. If it took in further prompts from earlier reviews, it would favor the answers that earlier models gave.
    sample, num_changed = [item for item in selected if item.differs(step)], sum(item.differs(step) for item in items)
    baseline = items[0].baseline
    outcomes = [
        (judgements.is_correct(item, item.chosen[baseline]), judgements.is_correct(item, item.chosen[step]))
        for item in sample
    ]
    change = estimate_change(len(items), num_changed, outcomes, confidence)
    gained = [item for item, outcome in zip(sample, outcomes, strict=True) if outcome == (False, True)]
    from_truncation = sum(
        truncation_gain(after - before, baseline in item.truncated, step in item.truncated)
        for item, (before, after) in zip(sample, outcomes, strict=True)
        if before is not None and after is not None
    )
    num_unknown = sum(None in outcome for outcome in outcomes)
    return Comparison(
        step=step,
        verdict="better" if change.low > 0 else "worse" if change.high < 0 else "undecided",
        change=change.value,
        low=change.low,
        high=change.high,
        num_changed=num_changed,
        num_judged=len(sample) - num_unknown,
        num_unknown=num_unknown,
        num_gained=len(gained),
        num_lost=outcomes.count((True, False)),
        num_newly_answered=sum(item.chosen[baseline] is None for item in gained),
        num_from_truncation=round(from_truncation),
    )
