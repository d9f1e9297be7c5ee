"""Detects reward functions that misread the pseudo-label, by comparing their scores with the result of the vote."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import mean

from quorum.configs.reward_sections import fill_template
from quorum.configs.schema import VotingSection
from quorum.types import Resolution, Tally, TermValues
from quorum.utils.terminal import escape_control_characters

from .reward_calls import LABEL_ADVICE, format_label

_LOG = logging.getLogger(__name__)
MIN_MISSED_SHARE = 0.2
"""A function is reported if it does not favor the vote's winners in at least this fraction of the groups.

A correct function also misses some groups, for example if no winner has the format that it requires.
"""
MIN_INVERTED_SHARE = 0.02
"""A function is also reported if it ranks a loser above all winners in at least this fraction of the groups."""


@dataclass(slots=True)
class _Evidence:
    num_groups: int = 0
    num_missed: int = 0
    num_inverted: int = 0
    example: str = ""

    @property
    def is_suspect(self) -> bool:
        missed, inverted = self.num_missed / self.num_groups, self.num_inverted / self.num_groups
        return missed >= MIN_MISSED_SHARE or inverted >= MIN_INVERTED_SHARE


class LabelCheck:
    """Checks that each reward function that receives the label scores the vote's winners above the losers."""

    def __init__(self, section: VotingSection) -> None:
        self._terms = {term.key: term for term in section.rewards if not term.is_built_in}
        self._evidence: defaultdict[str, _Evidence] = defaultdict(_Evidence)
        self._is_first = True

    def check(self, tallies: Sequence[Tally], resolutions: Sequence[Resolution]) -> None:
        """Add the groups of one batch, and log at most one warning per function over all batches."""
        if not self._terms or not tallies:
            return
        for tally, resolution in zip(tallies, resolutions, strict=True):
            self.add(tally.terms, tally.cluster, resolution.label_cluster)
        for warning in (*self.take_warnings(), *self._never_called(tallies)):
            _LOG.warning(escape_control_characters(warning))

    def add(self, terms: Iterable[TermValues], clusters: Sequence[int], winner: int) -> None:
        """Add one group. `clusters` numbers each completion's answer, and `winner` is the number of the label."""
        # Completions without an answer are weaker evidence, because the function may read an answer from them.
        losers = set(clusters) - {winner, -1} or set(clusters) - {winner}
        if winner < 0 or winner not in clusters or not losers:
            return
        for name, label, values in terms:
            if label is None or (settings := self._terms.get(name)) is None:
                continue
            won, lost = (
                [value for value, cluster in zip(values, clusters, strict=True) if cluster in side]
                for side in ({winner}, losers)
            )
            sign, evidence = -1 if settings.weight < 0 else 1, self._evidence[name]
            ours, theirs = ([sign * (value or 0.0) for value in side] for side in (won, lost))
            evidence.num_groups += 1
            if (is_inverted := max(theirs) > max(ours)) or mean(ours) <= mean(theirs):
                evidence.num_missed += 1
                evidence.num_inverted += is_inverted
                if is_inverted or not evidence.example:
                    evidence.example = (
                        f"it received the label {format_label(fill_template(settings.label_template, label))}, "
                        "and gave "
                        f"{_format_range(won)} to the completions with that answer and {_format_range(lost)} to others"
                    )

    def take_warnings(self) -> list[str]:
        """Return a warning for each suspect function, and stop checking those functions."""
        return [
            f"Warning: the reward function {self._terms.pop(name).display_name} did not favor the vote's winners in "
            f"{evidence.num_missed:,} of {evidence.num_groups:,} groups that had winners and losers. For example, "
            f"{evidence.example}. {LABEL_ADVICE} Also check that the completions have the answer format that it "
            "reads. If it ignores the label on purpose, set its `needs_label` to false."
            for name, evidence in self._evidence.items()
            if name in self._terms and evidence.is_suspect
        ]

    def _never_called(self, tallies: Sequence[Tally]) -> list[str]:
        """Warn about the functions that were skipped because the first batch has no answer at all."""
        is_first, self._is_first = self._is_first, False
        if not is_first or any(tally.representatives or tally.ineligible for tally in tallies):
            return []
        called = {term.name for tally in tallies for term in tally.terms}
        return [
            f"Warning: the reward function {term.display_name} was not called. It needs a pseudo-label, but no answer "
            "was found in any completion. Set voting.extractor to an extractor that reads their answer format."
            for name, term in self._terms.items()
            if name not in called
        ]


def _format_range(values: Sequence[float | None]) -> str:
    if not (numbers := [value for value in values if value is not None]):
        return "None"
    low, high = min(numbers), max(numbers)
    return f"{low:.3g}" if low == high else f"between {low:.3g} and {high:.3g}"
