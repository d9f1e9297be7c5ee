"""Starts counting the votes on each prompt as soon as all the answers and scores for its vote are available."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.data.ground_truth.references import Dispenser
from quorum.types import GroupKey, Role
from quorum.voting.resolve import needs_scores
from quorum.voting.service import VoteFuture, VotingService
from quorum.voting.sources import make_source

from .group_state import Group, Groups
from .label_schedule import LabelSchedule
from .votes import prompt_data


class VoteScheduler:
    """Sends each prompt's completions to a voting worker as soon as all inputs of the vote are available.

    Depending on `voting.labels`, a vote can need a ground-truth or table label, the answers to a paraphrase of the
    prompt, or a teacher's answers. Some vote rules also need confidence scores from the learner. The scheduler never
    blocks. It stores the pending result in `Group.tally_future`.
    """

    def __init__(
        self,
        config: RunConfig,
        voting: VotingService,
        dispenser: Dispenser | None,
        groups: Groups,
        schedule: LabelSchedule | None = None,
    ) -> None:
        """Create a scheduler.

        `dispenser` looks up labels in the ground truth or a label file, if the run uses them. `groups` tracks the
        completions of all prompts in progress.
        """
        self._config = config
        self._voting = voting
        self._dispenser = dispenser
        self._groups = groups
        self._schedule = schedule or LabelSchedule(config.rollout.prompts_per_step)
        self._source, _ = make_source(config.voting.labels)
        self._needs_scores = needs_scores(config)

    def lacks_scores(self, group: Group) -> bool:
        """Return whether the vote on a prompt still needs the learner's confidence score for each completion."""
        is_voted_on = self._needs_scores and group.key.role is Role.TRAIN
        return is_voted_on and not group.has_tally_started and group.scores is None

    def add(self, group: Group) -> None:
        """Start any vote that was waiting only for `group`, the finished completions of one prompt.

        That can be the prompt's own vote, or a vote that uses these completions as a teacher's or a paraphrase's
        answers. Call this when generation finishes, and again when the learner has computed confidence scores. No vote
        starts twice.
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
            group.start_tally(self._request(group, **(self._given_label(group) if supply == "revealed" else {})))

    def count_first_wave(self, group: Group) -> VoteFuture | None:
        """Start counting the answers of a prompt's first wave, together with any teacher's answers or given label.

        Return None if the teacher is still generating. The caller must then try again later.
        """
        teacher = self._groups.get(group.key._replace(role=Role.TEACHER))
        if teacher is not None and teacher.is_pending:
            return None
        if teacher is not None and teacher.is_generated:
            return self._request(group, self._config.voting.labels.name, jury_refs=(teacher.ref,), answers_only=True)
        given = self._given_label(group) if self._source.supply == "revealed" else {}
        return self._request(group, answers_only=True, **given)

    def _given_label(self, group: Group) -> dict[str, Any]:
        """Return the arguments of `_request` for a ground-truth or table label, if training may use one."""
        step = self._schedule.step_of(group.key.group_id)
        label = None if self._dispenser is None else self._dispenser.reveal(group.prompt.prompt_id, step)
        return {"provenance": label.provenance, "revealed": (label,)} if label else {}

    def close(self, groups: Iterable[Group]) -> None:
        """Start the vote on each of these prompts now, even if answers from a teacher or a paraphrase are missing.

        Votes that have already started are skipped.
        """
        for group in groups:
            if group.key.role is not Role.TEACHER and not group.has_tally_started:
                group.start_tally(self._request(group))

    def _start_with_external_votes(self, key: GroupKey, jury: GroupKey) -> None:
        group = self._groups.get(key)
        judge = self._groups.get(jury)
        if group is None or judge is None or group.has_tally_started:
            return
        if all(one.is_generated and not self.lacks_scores(one) for one in (group, judge)):
            group.start_tally(self._request(group, self._config.voting.labels.name, jury_refs=(judge.ref,)))

    def _request(self, group: Group, provenance: str = "", **options: Any) -> VoteFuture:
        """Ask a voting worker to count the equivalent answers among one prompt's completions.

        `options` holds any additional votes, such as a teacher model's answers. `provenance` names their source.
        """
        return self._voting.tally(
            group.ref,
            group.prompt.extractor,
            what=f"the tally of group {group.key.group_id}",
            provenance=provenance,
            scores=group.scores,
            prompt=prompt_data(group.prompt, self._config.voting),
            terms=group.stored_terms,
            group_id=group.key.group_id,
            **options,
        )
