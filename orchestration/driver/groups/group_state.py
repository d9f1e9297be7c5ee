"""Tracks each group (one prompt's completions) from its request to its outcome.

Only the driver imports this module, and only this module changes a group. ARCHITECTURE.md has a diagram of the states.
A group's tokens stay in Ray's object store.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum, auto
from typing import Any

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
    TermValues,
)
from quorum.voting.decide import Decision

from ...records.group_log import StoredRewards
from ...records.group_table import StepRecord


class GroupState(IntEnum):
    """How far a group has progressed. A later state compares as greater."""

    ADMITTED = auto()  # The group has an ID, but no request.
    REQUESTED = auto()  # Completions are being generated or recovered.
    LOGGING = auto()  # The completions are being written to the write-ahead log.
    STORED = auto()  # The completions are on disk, but more may be requested.
    READY = auto()  # The completions are final. Teacher and evaluation groups stay in this state.
    EMPTY = auto()  # The group gets no completions. Its `end_state` gives the reason.
    TAKEN = auto()  # A step is voting on the group.
    REWARDED = auto()  # The group is in the step's training batch.
    ENDED = auto()  # The step has trained on the group or dropped it.


TRANSITIONS = {
    GroupState.ADMITTED: (GroupState.REQUESTED,),
    GroupState.REQUESTED: (GroupState.LOGGING, GroupState.STORED, GroupState.EMPTY),
    GroupState.LOGGING: (GroupState.STORED, GroupState.REQUESTED),
    GroupState.STORED: (GroupState.READY, GroupState.REQUESTED),
    GroupState.READY: (GroupState.TAKEN,),
    GroupState.EMPTY: (GroupState.ENDED,),
    GroupState.TAKEN: (GroupState.REWARDED, GroupState.ENDED),
    GroupState.REWARDED: (GroupState.ENDED,),
}


@dataclass(slots=True, weakref_slot=True, eq=False)
class Group:
    """The driver's record of one rollout group (the completions of one prompt), from request to training."""

    key: GroupKey
    state: GroupState = GroupState.ADMITTED
    request: GroupRequest | None = None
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
    """The extracted answers and their vote counts. None until they are counted, and for a teacher's completions."""
    stored_terms: tuple[TermValues, ...] = ()
    """The values of reward functions that an earlier stretch of the run has computed for these completions."""
    resolution: Resolution | None = None
    """The vote result, including the pseudo-label."""
    rewards: ScoreReceipt | None = None
    """The rewards of the completions, or None if they were filtered out of the training batch."""
    end_state: EndState | None = None
    """The final outcome of the completions, such as whether they were trained on. None until it is known."""
    admitted_at: int = 0
    """The number of training steps that were complete when this prompt was scheduled for generation.

    The completions come from the policy of that step or a later one, so this value bounds their staleness.
    """
    place: int | None = None
    """The order in which this training prompt finished generating: 0 for the first, 1 for the next, and so on.

    It is None until then. If a teacher model also answers the prompt, its answers must have finished too.
    """
    age: int = 0
    """The staleness of the completions: how many policy versions old their oldest token is when they are trained on."""
    loss_weight: float | None = None
    """The factor that adaptive sampling puts on the group's loss. None without adaptive sampling or before the vote."""
    fills_batch: bool = False
    """Whether the group counts towards its step's batch size, so that no other prompt replaces it."""
    round: int | None = None
    """The step's round of generation that took the group, from 0, or None if the vote rule does not depend on it."""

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
    def is_pending(self) -> bool:
        """Whether the group may still receive completions."""
        return self.state < GroupState.READY

    @property
    def is_generated(self) -> bool:
        """Whether the group has completions that are final and on disk."""
        return self.ref is not None and self.state >= GroupState.READY

    def record(self) -> StepRecord:
        """Return the vote and the outcome that are stored with the completions."""
        return StepRecord(
            self.key, self.tally, self.resolution, self.end_state, self.rewards, self.loss_weight, self.round
        )

    def _enter(self, state: GroupState) -> None:
        assert state in TRANSITIONS.get(self.state, ()), f"{self.key} cannot go from {self.state.name} to {state.name}."
        self.state = state

    def submit(self, request: GroupRequest, log_step: int) -> None:
        self._enter(GroupState.REQUESTED)
        self.request = request
        self.log_step = log_step

    def receive(self, request: GroupRequest, receipt: RolloutMetadata, ref: Any) -> None:
        """Accept the completions that the samplers generated for `request`."""
        self._enter(GroupState.LOGGING)
        self.request = request
        self.receipt = receipt
        self.ref = ref

    def store(self, ref: Any) -> None:
        """Record that the completions are on disk. `ref` may refer to a copy on the driver's node."""
        self._enter(GroupState.STORED)
        self.ref = ref

    def restore(self, receipt: RolloutMetadata, ref: Any, tally: Tally | StoredRewards | None) -> None:
        """Accept saved completions. The older their weights are, the sooner a step must take the group."""
        assert self.request is not None
        self.store(ref)
        self.receipt = receipt
        if isinstance(tally, StoredRewards):
            self.stored_terms = tally.terms
        else:
            self.tally = tally
        self.admitted_at -= self._staleness(self.request.required_version)

    def resubmit(self) -> None:
        """Wait for the samplers again, because the completions were lost or are only a first wave."""
        self._enter(GroupState.REQUESTED)
        self.receipt = self.ref = None

    def take(self, version: int) -> None:
        """Assign the group to the step that trains the policy `version`."""
        self._enter(GroupState.TAKEN if self.end_state is None else GroupState.ENDED)
        self.age = self._staleness(version)

    def _staleness(self, version: int) -> int:
        return 0 if self.receipt is None else version - min((version, *self.receipt.versions))

    def decide(self, decision: Decision[ScoreReceipt]) -> None:
        """Record the group's vote, which either rewards the group or drops it."""
        self._enter(GroupState.REWARDED if decision.end_state is None else GroupState.ENDED)
        self.tally, self.resolution, self.end_state, self.rewards = decision
        self.fills_batch = self.end_state is None

    def set_round(self, number: int) -> None:
        self.round = number

    def reweigh(self, decision: Decision[ScoreReceipt]) -> None:
        """Accept the weight that the group's label has after a later round of its step."""
        assert decision.end_state == self.end_state, f"A later round changed the outcome of {self.key}."
        self.resolution = decision.resolution
        self.rewards = decision.rewards

    def end(self, outcome: EndState) -> None:
        self._enter(GroupState.ENDED)
        self.end_state = outcome

    def set_label(self, resolution: Resolution) -> None:
        """Record the vote result of a group that no training step takes."""
        self.resolution = resolution

    def set_scores(self, scores: GroupScores) -> None:
        self.scores = scores

    def start_tally(self, future: Any) -> None:
        self.tally_future = future

    def finish_tally(self, tally: Tally) -> None:
        self.tally = tally
        self.tally_future = None

    def set_loss_weight(self, weight: float) -> None:
        self.loss_weight = weight
        self.rewards = self.rewards and replace(self.rewards, loss_weight=weight)

    def leave_out(self, *, fills_batch: bool) -> None:
        """Give weight 0 to a group that lacks completions. The weights of other groups make up for it."""
        self.loss_weight = 0.0
        self.fills_batch = fills_batch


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

    def add(self, key: GroupKey, admitted_at: int = 0) -> Group:
        """Return the rollout group with this key. If the table has no such group, add a new one first."""
        table = self._by_role[key.role]
        return table.get(key) or table.setdefault(key, Group(key, admitted_at=admitted_at))

    def finish(self, key: GroupKey, reason: EndState | None = None) -> None:
        """Record that a group's stored completions are final, or else the `reason` why the group gets none."""
        group = self[key]
        group._enter(GroupState.READY if reason is None else GroupState.EMPTY)
        group.end_state = reason
        own, teacher = (self.get(GroupKey(key.branch, role, key.group_id)) for role in (Role.TRAIN, Role.TEACHER))
        if group in (own, teacher) and own and not own.is_pending and not (teacher and teacher.is_pending):
            own.place = self._num_complete
            self._num_complete += 1

    def forget(self, keys: Iterable[GroupKey]) -> None:
        """Remove these rollout groups from the table, together with any teacher completions for the same prompts."""
        for key in keys:
            self._by_role[key.role].pop(key, None)
            if key.role is Role.TRAIN:
                self._by_role[Role.TEACHER].pop(GroupKey(key.branch, Role.TEACHER, key.group_id), None)
