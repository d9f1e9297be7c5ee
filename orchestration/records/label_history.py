"""Remembers each prompt's earlier votes, which reveal label flips. Checkpoints store the history as JSON."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from quorum.migration import migrated_label_entry
from quorum.types import Resolution, Tally
from quorum.voting.ineligible import majority_cluster
from quorum.voting.resolve import (
    PromptPast,
    Streak,
    answer_key,
    has_flipped,
    label_to_remember,
    update_vote_counts,
    winning_answers,
)


class Visit(NamedTuple):
    """How a prompt's latest vote compares with its earlier votes. A field is None if there is nothing to compare."""

    has_flipped: bool | None
    """Whether the pseudo-label differs from the prompt's previous one. An equivalent answer is not a change."""
    is_supported: bool | None
    """Whether the current majority answer already appeared among the answers to this prompt's first occurrence."""


class LabelHistory:
    """Remembers the earlier votes on each prompt, for prompts that occur several times in training.

    For each prompt, the history stores:

    - The latest pseudo-label.
    - The answers that were sampled when the prompt first occurred.
    - For each of the last `memory` votes, the agreement and whether the label changed (a "flip").
    - With `keeps_votes`, the total number of votes that each answer has received.

    A vote that selects no label does not count as a flip, and the prompt keeps its previous label.
    """

    def __init__(self, memory: int = 0, *, keeps_votes: bool = False) -> None:
        self._memory, self._keeps_votes = memory, keeps_votes
        self._pasts: dict[str, PromptPast] = {}

    def visit(
        self, prompt_id: str, answers_of_winning_cluster: Collection[str], label: str | None, agreement: float = 0.0
    ) -> bool | None:
        """Record a prompt's new label and return whether the label has changed.

        Args:
            answers_of_winning_cluster: all answers that the vote treated as equivalent to the new label. It is empty if
                the new label is the ground truth.
            label: the new label, or None if the vote selected none.

        Returns:
            True if the label has changed, and False if it has not. An equivalent answer is not a change. The result is
                None if the previous or the new label is missing.
        """
        if label is None:
            return None
        past = self.past(prompt_id)
        flipped = has_flipped(label, past.label, answers_of_winning_cluster)
        made = past.with_visit(flipped, agreement) if self._memory else past
        flips, agreements = made.flips[-self._memory :], made.agreements[-self._memory :]
        label = label_to_remember(label, answers_of_winning_cluster)
        self._pasts[prompt_id] = replace(past, label=label, flips=flips, agreements=agreements)
        return flipped

    def past(self, prompt_id: str) -> PromptPast:
        """Return a prompt's voting history, which is empty before its first occurrence."""
        return self._pasts.get(prompt_id, PromptPast())

    def visit_groups(
        self, prompt_ids: Sequence[str], tallies: Sequence[Tally], resolutions: Sequence[Resolution], full_size: int = 0
    ) -> list[Visit]:
        """Add one step's votes to the history, and return how each vote compares with earlier votes on the same prompt.

        The arguments have one entry per prompt, including prompts that were filtered out of training. `tallies` holds
        the vote counts, and `resolutions` holds the selected pseudo-labels. A group with fewer than `full_size`
        completions is not stored as the prompt's first answers, because it would make later answers look new.
        """
        visits = []
        for prompt_id, tally, made in zip(prompt_ids, tallies, resolutions, strict=True):
            winners = winning_answers(tally.answers, tally.cluster, made.label_cluster)
            flipped = self.visit(prompt_id, winners, made.pseudo_label, made.agreement)
            visits.append(Visit(flipped, self._is_supported(prompt_id, tally, full_size)))
            self.add_votes(prompt_id, tally)
        return visits

    def add_votes(self, prompt_id: str, tally: Tally) -> None:
        """Add the answers in `tally` to a prompt's vote totals, if the history keeps such totals."""
        if self._keeps_votes:
            past = self.past(prompt_id)
            self._pasts[prompt_id] = replace(past, votes=update_vote_counts(past.votes, tally))

    def set_streaks(self, prompt_id: str, streaks: tuple[Streak, ...]) -> None:
        """Replace the record of a prompt's agreeing completions, from which adaptive sampling predicts its vote."""
        self._pasts[prompt_id] = replace(self.past(prompt_id), streaks=streaks)

    def _is_supported(self, prompt_id: str, tally: Tally, full_size: int) -> bool | None:
        if tally.similarities:  # With partial credit, a new but similar answer is no sign of a collapse.
            return None
        past, winner = self.past(prompt_id), majority_cluster(tally.sizes, tally.representatives, tally.ineligible)
        if past.first:
            keys = map(answer_key, winning_answers(tally.answers, tally.cluster, -1 if winner is None else winner))
            return None if winner is None else not set(past.first).isdisjoint(keys)
        if 2 * sum(tally.sizes) >= len(tally.answers) >= full_size:
            first = {answer_key(answer) for answer in tally.answers if answer is not None}
            self._pasts[prompt_id] = replace(past, first=tuple(sorted(first)))
        return None

    def state(self) -> dict[str, Any]:
        """Return the history in a JSON-serializable form, keyed by prompt ID.

        Each value is [label, flips as a string of 0s and 1s, agreements, vote counts by answer, first answers]. With
        adaptive sampling, a sixth entry lists the prompt's streaks of agreeing completions.
        """
        return {
            prompt_id: [
                past.label,
                "".join("01"[flip] for flip in past.flips),
                list(past.agreements),
                dict(past.votes),
                list(past.first),
                *([list(map(list, past.streaks))] if past.streaks else []),
            ]
            for prompt_id, past in self._pasts.items()
        }

    @classmethod
    def from_state(cls, state: Mapping[str, Any], memory: int = 0, *, keeps_votes: bool = False) -> LabelHistory:
        """Restore a history that the `state` method has serialized.

        `memory` and `keeps_votes` may differ from those of the saved history.
        """
        history = cls(memory, keeps_votes=keeps_votes)
        for prompt_id, held in state.items():
            label, flips, agreements, votes, first, streaks = migrated_label_entry(held)
            past = PromptPast(label, votes=votes if keeps_votes else {}, first=tuple(first))
            past = replace(past, streaks=tuple(Streak(*one) for one in streaks))
            if memory:
                past = replace(past, flips=tuple(flip == "1" for flip in flips), agreements=tuple(agreements))
            history._pasts[prompt_id] = past
        return history
