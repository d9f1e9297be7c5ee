"""Describes a run's reward functions for the report and the text summary."""

from __future__ import annotations

from quorum.configs.reward_sections import VOTE
from quorum.orchestration.monitoring.reward_metrics import TOTAL_REWARD, VOTE_REWARD
from quorum.voting.rewards.reward_checks import LabelCheck

from ...types import TermValues
from ..charts import number
from .run_view import RunView

STEPS_CHECKED = 5
"""The number of steps at the start of a run whose stored scores are compared with the votes."""


def reward_plots(view: RunView) -> list[tuple[str, dict[str, str], str]]:
    """Return (title, {metric: label}, note) for the total and for each term. Terms can have very different scales."""
    weights = {_metric_of(term.key): f"Its weight is {term.weight:g}." for term in view.config.voting.rewards}
    names = [name for name in view.metrics.column_names if name.startswith("reward/") and name != TOTAL_REWARD]
    plots = [("Total reward", {TOTAL_REWARD: "reward"}, "The weighted sum of the terms, on which the policy trains.")]
    for name in sorted(names, key=lambda name: name.removesuffix("_mean")):
        label = name.removeprefix("reward/").removesuffix("_mean")
        title = f"Reward term {label}" if name in weights else f"Logged value {label}"
        plots.append((title, {name: "mean"}, weights.get(name, "It is not part of the total reward.")))
    return plots


def describe_rewards(view: RunView) -> list[str]:
    """Say how the total reward and each of its terms changed. The list is empty if the vote was the only reward."""
    if (total := view.ends(TOTAL_REWARD)) is None:
        return []
    terms = [
        f"{term.key} (weight {term.weight:g}) {_describe_ends(view.ends(_metric_of(term.key)))}"
        for term in view.config.voting.rewards
    ]
    return [f"The total reward {_describe_ends(total)}.", f"Its terms, before weighting: {'; '.join(terms)}."]


def label_warnings(view: RunView) -> list[str]:
    """Warn about each reward function whose stored scores suggest that it misread the label. No function is called."""
    if not view.config.voting.functions:
        return []
    check = LabelCheck(view.config.voting)
    first = min(view.example_files(), default=0)
    for part in view.groups(("terms", "cluster", "label_cluster"), steps=range(first, first + STEPS_CHECKED)):
        for row in part.to_pylist():
            if row["terms"] and row["label_cluster"] is not None:
                check.add((TermValues(**term) for term in row["terms"]), row["cluster"], row["label_cluster"])
    return check.take_warnings()


def _metric_of(key: str) -> str:
    return VOTE_REWARD if key == VOTE else f"reward/{key}_mean"


def _describe_ends(ends: tuple[float, float] | None) -> str:
    if ends is None:
        return "never applied"
    first, last = map(number, ends)
    return f"stayed at {last}" if first == last else f"went from {first} to {last}"
