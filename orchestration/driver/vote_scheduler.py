"""Starts the tally (clustering and counting of answers) of each group once its inputs are available."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.data.references import Dispenser
from quorum.types import (
    GroupKey,
    RevealedLabel,
    Role,
)
from quorum.voting.resolve import needs_scores
from quorum.voting.service import VotingService
from quorum.voting.sources import make_source

from ..records.group_state import Group, Groups
from .votes import prompt_data


class VoteScheduler:
    """Sends each finished group to a voting worker as soon as all inputs of its vote are available.

    Depending on `voting.labels`, a vote can need a ground-truth or table label, the answers to a paraphrase of the
    prompt, or a teacher's answers. Some vote rules also need confidence scores from the learner. The scheduler never
    blocks. It stores the pending result in `Group.tally_future`.
    """

    def __init__(self, config: RunConfig, voting: VotingService, dispenser: Dispenser | None, groups: Groups) -> None:
        """Create a scheduler that looks up groups in the driver's table `groups`."""
        self._config, self._voting, self._dispenser, self._groups = config, voting, dispenser, groups
        self._source, _ = make_source(config.voting.labels)
        self._needs_scores = needs_scores(config)

    def lacks_scores(self, group: Group) -> bool:
        """Return whether the group's vote still needs entropy and self-certainty scores from the learner."""
        is_voted_on = self._needs_scores and group.key.role is Role.TRAIN
        return is_voted_on and not group.has_tally_started and group.scores is None

    def add(self, group: Group) -> None:
        """Start counting the votes of every group that was waiting only for `group`.

        Call this when `group` finishes, and again when the learner has computed its confidence scores. The waiting
        groups are `group` itself and any group that is labeled by the answers in `group`. No group is counted twice.
        """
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
        """Return the prompt's label from the ground truth or a label table, or None if training may not use one.

        The settings can make labels available in certain steps only. The step is derived from the group ID, not from
        the run's progress, so that timing and restarts do not change which labels are used.
        """
        step = group.key.group_id // self._config.rollout.prompts_per_step
        return None if self._dispenser is None else self._dispenser.reveal(group.prompt.prompt_id, step)

    def close(self, groups: Iterable[Group]) -> None:
        """Stop waiting for answers from a teacher or a paraphrase, and count the votes of these groups without them.

        Groups whose count has already started are skipped.
        """
        for group in groups:
            if group.key.role is not Role.TEACHER and not group.has_tally_started:
                self._start(group)

    def _start_with_external_votes(self, key: GroupKey, jury: GroupKey) -> None:
        group, judge = self._groups.get(key), self._groups.get(jury)
        if group is None or judge is None or group.has_tally_started:
            return
        if all(one.is_generated and not self.lacks_scores(one) for one in (group, judge)):
            self._start(group, self._config.voting.labels.name, jury_refs=(judge.ref,))

    def _start(self, group: Group, provenance: str = "", **jury: Any) -> None:
        """Ask a voting worker to cluster and count a group's answers.

        `jury` holds any votes from outside the group, such as a teacher's answers. `provenance` names their source.
        """
        group.tally_future = self._voting.tally(
            group.ref,
            group.prompt.extractor,
            what=f"the tally of group {group.key.group_id}",
            provenance=provenance,
            scores=group.scores,
            prompt=prompt_data(group.prompt, self._config.voting),
            **jury,
        )
