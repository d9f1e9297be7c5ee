"""Tracks the progress of each rollout group (one prompt's completions) and each prompt's past pseudo-labels.

These records are mutable and private to the driver, unlike the immutable objects in `quorum.types` that pass between
stages. They hold no tokens, which stay in Ray's object store.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, NamedTuple

from quorum.types import (
    EndState,
    GroupKey,
    GroupRequest,
    GroupScores,
    Prompt,
    Resolution,
    Role,
    RolloutMetadata,
    ScoreReceipt,
    Tally,
)
from quorum.voting.adaptive import GroupVote, SamplingPlan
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


class GroupState(StrEnum):
    """How far a rollout group (one prompt's completions) has progressed. QUARANTINED and TAKEN are final."""

    ASKED = "asked"
    """The completions have been requested, but are not on disk yet."""
    FINISHED = "finished"
    """The completions are on disk and ready for voting."""
    QUARANTINED = "quarantined"
    """The prompt was dropped because generating its completions failed repeatedly."""
    TAKEN = "taken"
    """The completions have been assigned to a step. The vote then decides whether they are trained on."""


class Expectation(NamedTuple):
    """The unanimous vote that adaptive sampling expects for a prompt, and how it compares with the prompt's history."""

    vote: GroupVote
    visit: Visit


@dataclass(slots=True, eq=False)
class Group:
    """The driver's record of one rollout group (the completions of one prompt), from request to training."""

    key: GroupKey
    state: GroupState = GroupState.ASKED
    request: GroupRequest | None = None
    """The request to generate the completions, or None if it has not been sent to the samplers yet."""
    log_step: int = 0
    """The step number under which the completions are stored in the write-ahead log."""
    receipt: RolloutMetadata | None = None
    ref: Any = None
    """Ray object reference to the `RolloutGroup`, or None until it has been generated."""
    scores: GroupScores | None = None
    """The learner's entropy and self-certainty scores, if the vote rule needs them."""
    tally_future: Any = None
    """The pending result of counting the votes. None before counting starts and after the result has been read."""
    tally: Tally | None = None
    """The answers extracted from the completions, with the number of votes for each distinct answer.

    It is None until a voting worker has delivered the counts. It is always None for a teacher model's completions.
    """
    resolution: Resolution | None = None
    """The vote result, including the pseudo-label."""
    rewards: ScoreReceipt | None = None
    """The rewards of the completions, or None if they were filtered out of the training batch."""
    end_state: EndState | None = None
    """The final outcome of the completions, such as whether they were trained on. None until their step ends."""
    admitted_at: int = 0
    """The number of training steps that were complete when this prompt was scheduled for generation.

    The completions come from the policy of that step or a later one, so this value bounds their staleness.
    """
    place: int | None = None
    """The order in which this prompt finished generating: 0 for the first prompt, 1 for the next, and so on.

    It is None until then. If a teacher model also answers the prompt, its answers must have finished too.
    """
    age: int = 0
    """The staleness of the completions: how many policy versions old their oldest token is when they are trained on."""
    plan: SamplingPlan | None = None
    """The decision on how many completions to generate first, or None if adaptive sampling is off."""
    expectation: Expectation | None = None
    """The unanimous vote that adaptive sampling expected, or None if it considered the vote open."""
    loss_weight: float | None = None
    """The factor that adaptive sampling puts on the group's loss. None without adaptive sampling or before the vote."""

    @property
    def is_skipped(self) -> bool:
        """Whether adaptive sampling generates no completions for this prompt."""
        return self.plan is not None and self.plan.is_skipped

    @property
    def is_left_out(self) -> bool:
        """Whether adaptive sampling skipped this prompt or stopped after its first wave, so it is not trained on."""
        return self.loss_weight == 0

    @property
    def fills_batch(self) -> bool:
        """Whether the prompt counts towards a step's batch size.

        It counts if it passed filtering, or if adaptive sampling left it out and its expected vote would have passed.
        """
        if self.is_left_out and self.expectation is not None:
            return self.expectation.vote.receipt is not None
        return self.rewards is not None

    @property
    def prompt(self) -> Prompt:
        assert self.request is not None, f"Group {self.key.group_id} has not been submitted yet."
        return self.request.prompt

    @property
    def has_tally_started(self) -> bool:
        """Whether a voting worker has been asked to count the group's votes, whether or not it has finished."""
        return self.tally_future is not None or self.tally is not None

    @property
    def collected_tally(self) -> Tally:
        """The group's vote counts. Use this only after the driver has collected them from the voting worker."""
        assert self.tally is not None, f"The tally of group {self.key.group_id} has not been collected yet."
        return self.tally

    @property
    def is_generated(self) -> bool:
        """Whether the group's completions have been generated and written to the log."""
        return self.state in (GroupState.FINISHED, GroupState.TAKEN)

    @property
    def is_quarantined(self) -> bool:
        return self.state is GroupState.QUARANTINED


class Groups:
    """The rollout groups (one prompt's completions each) that are in progress, for training, teacher and evaluation."""

    def __init__(self) -> None:
        self._by_role: dict[Role, dict[GroupKey, Group]] = {role: {} for role in Role}
        self._num_complete = 0

    def of(self, role: Role) -> Mapping[GroupKey, Group]:
        """Return the rollout groups of one kind (`role`), such as training or evaluation, in order of insertion."""
        return self._by_role[role]

    def __getitem__(self, key: GroupKey) -> Group:
        return self._by_role[key.role][key]

    def get(self, key: GroupKey) -> Group | None:
        """Return the group with this key, or None if it is not in the table."""
        return self._by_role[key.role].get(key)

    def add(self, key: GroupKey) -> Group:
        """Return the rollout group with this key. If the table has no such group, add a new one first."""
        return self._by_role[key.role].setdefault(key, Group(key))

    def finish(self, key: GroupKey, *, is_quarantined: bool = False) -> None:
        """Record that a prompt's completions are on disk. Call this once per rollout group.

        With `is_quarantined`, record instead that the prompt was dropped after repeated sampler failures.
        """
        group = self[key]
        assert group.state is GroupState.ASKED, f"Group {key.group_id} finished twice."
        group.state = GroupState.QUARANTINED if is_quarantined else GroupState.FINISHED
        turn = self.get(key._replace(role=Role.TRAIN)) if key.role is Role.TEACHER else group
        if turn is not None and self._is_complete(turn):
            turn.place = self._num_complete
            self._num_complete += 1

    def _is_complete(self, group: Group) -> bool:
        """Return whether a prompt's completions are stored or dropped, including any that a teacher model generates."""
        teacher = self.get(group.key._replace(role=Role.TEACHER)) if group.key.role is Role.TRAIN else None
        return group.state is not GroupState.ASKED and (teacher is None or teacher.state is not GroupState.ASKED)

    def forget(self, keys: Iterable[GroupKey]) -> None:
        """Remove these rollout groups from the table, together with any teacher completions for the same prompts."""
        for key in keys:
            self._by_role[key.role].pop(key, None)
            if key.role is Role.TRAIN:
                self._by_role[Role.TEACHER].pop(key._replace(role=Role.TEACHER), None)


# ---- Each prompt's label history, which detects label flips. Checkpoints store it as JSON.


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

        `memory` and `keeps_votes` may differ from those of the saved history. The shorter entries that older releases
        saved are accepted too.
        """
        history = cls(memory, keeps_votes=keeps_votes)
        for prompt_id, held in state.items():
            entries: list[Any] = [held] if isinstance(held, str) else list(held)
            label, flips, agreements, votes, first, streaks = entries + [None, "", (), {}, (), ()][len(entries) :]
            past = PromptPast(label, votes=votes if keeps_votes else {}, first=tuple(first))
            past = replace(past, streaks=tuple(Streak(*one) for one in streaks))
            if memory:
                past = replace(past, flips=tuple(flip == "1" for flip in flips), agreements=tuple(agreements))
            history._pasts[prompt_id] = past
        return history
