"""Tests for the driver's side of the group log: batched writes and lazy recovery."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from quorum.orchestration.driver.groups.group_state import Group
from quorum.orchestration.records.group_log import MAX_GROUPS_PER_RECORD
from quorum.orchestration.records.log_client import GroupWriteQueue, RecoveredGroups
from quorum.types import GroupKey, Role
from quorum.utils.inbox import Inbox

exceptions = pytest.importorskip("ray.exceptions")


def lost() -> Exception:
    """Return the error that Ray raises for an object that was lost with its node."""
    made: Exception = exceptions.ObjectLostError("ab" * 28, None, "")
    return made


class Writer:
    """A fake log writer actor that records its calls. The test supplies the replies."""

    def __init__(self) -> None:
        self.records: list[tuple[int, tuple[Any, ...]]] = []
        self.answers: list[Future[Any]] = []
        self.num_returns = 1
        self.append_all = self.keep_all = self

    def options(self, num_returns: int) -> Writer:
        self.num_returns = num_returns
        return self

    def remote(self, step: int, *groups: Any) -> Any:
        self.records.append((step, groups))
        self.answers.append(answer := Future[Any]())
        ref = SimpleNamespace(future=lambda: answer)
        return ref if self.num_returns == 1 else [ref, *(f"kept {group}" for group in groups)]


@dataclass
class RecordingWriteQueue:
    """A `GroupWriteQueue` with a fake writer, which records the result reported for each group."""

    keeps: bool = False
    limit_seconds: float = 60.0
    told: dict[int, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.writer, self.inbox = Writer(), Inbox()
        self.lane = GroupWriteQueue(
            self.writer,
            self.inbox,
            self._note,
            folder=Path("groups"),
            limit_seconds=self.limit_seconds,
            keeps=self.keeps,
        )

    def add(self, *ids: int, step: int = 0, role: Role = Role.TRAIN) -> None:
        for number in ids:
            self.lane.add(Group(GroupKey(0, role, number), log_step=step, ref=number))

    def _note(self, key: GroupKey, ref: Any, error: BaseException | None) -> None:
        assert key.group_id not in self.told, "each group is reported once"
        self.told[key.group_id] = error or ref

    def answer(self, error: BaseException | None = None) -> None:
        """Complete the writer's most recent call, successfully or with `error`."""
        if error is None:
            self.writer.answers[-1].set_result(None)
        else:
            self.writer.answers[-1].set_exception(error)
        self.inbox.process_replies(0)


def test_waiting_groups_are_batched_into_the_next_record() -> None:
    desk = RecordingWriteQueue()
    desk.add(1, 2, 3)
    desk.answer()
    assert desk.writer.records == [(0, (1,)), (0, (2, 3))]
    assert desk.told == {1: 1} and len(desk.lane) == 2
    desk.answer()
    assert desk.told == {1: 1, 2: 2, 3: 3}


def test_record_is_limited_to_one_step_one_role_and_a_maximum_size() -> None:
    desk = RecordingWriteQueue()
    desk.add(0)
    desk.add(*range(1, MAX_GROUPS_PER_RECORD + 3))
    desk.add(900, step=1)
    desk.add(901, step=1, role=Role.TEACHER)
    for _ in range(5):
        desk.answer()
    sizes = [(step, len(groups)) for step, groups in desk.writer.records]
    assert sizes == [(0, 1), (0, MAX_GROUPS_PER_RECORD), (0, 2), (1, 1), (1, 1)]
    assert not len(desk.lane) and len(desk.told) == MAX_GROUPS_PER_RECORD + 5


def test_only_groups_in_the_object_store_refer_to_the_writer_copies(monkeypatch) -> None:
    def locations(refs):
        return {ref: {"object_size": 1000 if ref == 1 else 1_000_000} for ref in refs}

    monkeypatch.setattr("ray.experimental.locations.get_local_object_locations", locations)
    desk = RecordingWriteQueue(keeps=True)
    desk.add(1, 2, 3)
    desk.answer()
    assert desk.writer.num_returns == 3
    desk.answer()
    assert desk.told == {1: 1, 2: "kept 2", 3: "kept 3"}


def test_lost_group_does_not_fail_the_rest_of_its_batch() -> None:
    desk = RecordingWriteQueue()
    desk.add(1, 2, 3)
    desk.answer()
    desk.answer(lost())
    assert desk.told == {1: 1} and len(desk.lane) == 2
    desk.add(4)
    desk.answer()
    desk.answer(error := lost())
    desk.answer()
    assert desk.writer.records[2:] == [(0, (2,)), (0, (3,)), (0, (4,))]
    assert desk.told == {1: 1, 2: 2, 3: error, 4: 4}


def test_write_error_is_reported_for_every_group_in_the_batch() -> None:
    desk = RecordingWriteQueue()
    desk.add(1, 2, 3)
    desk.answer()
    desk.answer(OSError("full"))
    assert [type(desk.told[number]) for number in (2, 3)] == [OSError, OSError]
    assert not len(desk.lane)
    with pytest.raises(IndexError):
        desk.writer.records[2]


def test_recovered_groups_load_lazily_and_quarantined_groups_map_to_none() -> None:
    asked: list[GroupKey] = []

    def read(key: GroupKey) -> tuple[str, str, None]:
        asked.append(key)
        return "receipt", "group", None

    log = SimpleNamespace(fetch=SimpleNamespace(options=lambda num_returns: SimpleNamespace(remote=read)))
    first, second, lost, unknown = (GroupKey(0, Role.TRAIN, number) for number in range(4))
    groups = RecoveredGroups(log, [first, second], [lost])
    assert second in groups and list(groups) == [first, second, lost] and groups[lost] is None and asked == []
    found = groups[second]
    assert found is not None and found.group == "group" and asked == [second]
    with pytest.raises(KeyError):
        groups[unknown]
