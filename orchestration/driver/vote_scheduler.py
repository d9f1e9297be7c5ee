"""Starts the tally (clustering and counting of answers) of each group once its inputs are available."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.data.references import Dispenser
from quorum.orchestration.driver.labels import needs_scores
from quorum.orchestration.records.group_state import Group, Groups
from quorum.types import (
    GroupKey,
    RevealedLabel,
    Role,
)
from quorum.voting.service import VotingService
from quorum.voting.sources import make_source


class VoteScheduler:
    """Starts the tally of each group once everything that it needs is there.

    `voting.sources` says who votes; here the jurors are found: a revealed label, the group of the other view, a
    teacher's.

    consumes: finished groups.  waits for: a group's jurors.  unblocked by: the last of them.  produces: tickets.
    """

    def __init__(self, config: RunConfig, voting: VotingService, dispenser: Dispenser | None, groups: Groups) -> None:
        """Args: groups: the driver's; each gets the ticket for its tally there."""
        self._config, self._voting, self._dispenser, self._groups = config, voting, dispenser, groups
        self._source, _ = make_source(config.voting.labels)
        self._needs_scores = needs_scores(config)

    def lacks_scores(self, group: Group) -> bool:
        """Whether the learner has to score a group before it is tallied."""
        is_voted_on = self._needs_scores and group.key.role is Role.TRAIN
        return is_voted_on and not group.has_tally_started and group.scores is None

    def add(self, group: Group) -> None:
        """A group is finished, or scored: start its tally unless it was tallied before, and those that waited for
        it."""
        supply = self._source.supply if group.key.role in (Role.TRAIN, Role.TEACHER) else "none"
        if supply == "views":
            other = group.key._replace(group_id=group.key.group_id ^ 1)
            self._start_with_external_votes(group.key, other)
            self._start_with_external_votes(other, group.key)
        elif supply == "teacher":
            key = group.key._replace(role=Role.TRAIN)
            self._start_with_external_votes(key, key._replace(role=Role.TEACHER))
        elif not group.has_tally_started and not self.lacks_scores(group):
            label = self._reveal_label(group) if supply == "revealed" else None
            self._start(group, label.provenance if label else "", revealed=(label,) if label else ())

    def _reveal_label(self, group: Group) -> RevealedLabel | None:
        """By the group's number, never by when it is tallied: a resumed run reveals the same."""
        step = group.key.group_id // self._config.rollout.prompts_per_step
        return None if self._dispenser is None else self._dispenser.reveal(group.prompt.prompt_id, step)

    def close(self, groups: Iterable[Group]) -> None:
        """No juror comes any more for these groups: those that still wait for one are tallied without."""
        for group in groups:
            if group.key.role is not Role.TEACHER and not group.has_tally_started:
                self._start(group)

    def _start_with_external_votes(self, key: GroupKey, jury: GroupKey) -> None:
        group, judge = self._groups.get(key), self._groups.get(jury)
        if group is None or judge is None or group.has_tally_started:
            return
        if all(one.is_drawn and not self.lacks_scores(one) for one in (group, judge)):
            self._start(group, self._config.voting.labels.name, jury_refs=(judge.ref,))

    def _start(self, group: Group, provenance: str = "", **jury: Any) -> None:
        """Ask for a group's tally, by a jury of this provenance if there is one."""
        group.tally_future = self._voting.tally(
            group.ref,
            group.prompt.extractor,
            what=f"the tally of group {group.key.group_id}",
            provenance=provenance,
            scores=group.scores,
            **jury,
        )
