"""Writes a small run directory with voted groups, for tests of distillation and replay."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from quorum.offline.revote import make_step_record
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.types import EndState, Role
from quorum.voting.api import VotedGroup, vote
from tests.support.builders import make_completion, make_group


def write_run(path: Path, texts: Sequence[Sequence[str]]) -> list[VotedGroup]:
    """Write one completed step whose groups have been voted on as in a real run."""
    groups = [
        make_group([make_completion(i, [5 + i, 1], text=text) for i, text in enumerate(one)], group_id=number)
        for number, one in enumerate(texts)
    ]
    votes = vote(groups)
    log = GroupLogWriter(str(path), incarnation=0)
    records = [make_step_record(group, made, EndState.TRAINED) for group, made in zip(groups, votes, strict=True)]
    log.close_step(0, 0, Role.TRAIN, records, *groups)
    return votes
