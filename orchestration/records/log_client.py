"""Lets the driver write completions to the write-ahead log, and recover them after a restart."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from quorum.errors import StorageError, storage_error
from quorum.types import GroupKey, Role, RolloutMetadata, Tally
from quorum.types.group_tokens import TokenSelection
from quorum.utils.inbox import Inbox

from .group_log import MAX_GROUPS_PER_RECORD, GroupLogWriter, on_this_node
from .group_table import StepRecord

MAX_INLINE_BYTES = 100 * 1024
"""Ray sends a smaller result to the caller. This is the default of its `max_direct_call_object_size`."""


class LoggedGroup(Protocol):
    """The part of the driver's record of a group that the log reads."""

    key: GroupKey
    log_step: int
    ref: Any

    def record(self) -> StepRecord: ...


class WriteAheadLog:
    """Stores completions and vote counts on disk, by calling a `GroupLogWriter` Ray actor that runs the calls in order.

    The write methods return immediately. `flush` waits until their data is on disk or the timeout expires.
    """

    def __init__(self, writer: Any, seconds: float) -> None:
        """Wrap a running log writer.

        Args:
            writer: actor handle of a `GroupLogWriter`. `GroupWriteQueue` sends finished groups to it directly.
            seconds: the timeout for waiting on the writer, from `deadlines.save_seconds`.
        """
        self.writer, self._seconds = writer, seconds
        self._in_flight: list[Any] = []

    @classmethod
    def start(cls, run_path: Path, incarnation: int, seconds: float, *, needs_routes: bool = False) -> WriteAheadLog:
        """Start the Ray actor that writes the log, and return a client without waiting for the actor to be ready.

        `incarnation` is the number of times that the run has been restarted. `seconds` is the timeout for waiting on
        the actor. `GroupLogWriter` explains `needs_routes`.
        """
        import ray

        actor = ray.remote(GroupLogWriter).options(num_cpus=0, scheduling_strategy=on_this_node())
        return cls(actor.remote(str(run_path), incarnation, needs_routes), seconds)

    def append_tallies(self, tallies: Sequence[tuple[GroupKey, Tally]], step: int) -> None:
        """Start writing the vote counts of several prompts to the log. They are on disk once `flush` returns.

        All entries must belong to the same step, and their keys must have the same rollback count (`branch`) and role.
        """
        self._in_flight.append(self.writer.append_tallies.remote(tallies, step))

    def join(self, parts: Sequence[tuple[RolloutMetadata, Any]]) -> tuple[Any, Any]:
        """Start merging the parts of one prompt's completions, each given as its metadata and its Ray reference.

        Return Ray references to the merged metadata and to the merged completions.
        """
        receipts, groups = zip(*parts, strict=True)
        receipt_ref, group_ref = self.writer.join.options(num_returns=2).remote(receipts, *groups)
        return receipt_ref, group_ref

    def select_tokens(self, selections: Sequence[TokenSelection], refs: Sequence[Any]) -> Sequence[Any]:
        """Start selecting tokens from the groups `refs`, and return a Ray reference for each of several selections."""
        selected: Sequence[Any] = self.writer.select_tokens.options(num_returns=len(selections)).remote(
            selections, *refs
        )
        return selected

    def close_step(
        self, step: int, branch: int, role: Role, groups: Sequence[LoggedGroup], dropped: Sequence[GroupKey] = ()
    ) -> None:
        """Start writing a finished step's completions and votes to Parquet. The file is complete once `flush` returns.

        `GroupLogWriter.close_step` explains the arguments.
        """
        records, refs = [group.record() for group in groups], [group.ref for group in groups]
        self._in_flight.append(self.writer.close_step.remote(step, branch, role, records, *refs, dropped=dropped))

    def flush(self) -> None:
        """Wait until all pending writes are on disk. Raises StorageError if a write fails or times out."""
        self.values(self._in_flight, "write to the group log")
        self._in_flight.clear()

    def recover(
        self, branch: int, roles: Sequence[Role], step: int, since: int = 0, quarantined: Iterable[GroupKey] = ()
    ) -> RecoveredGroups:
        """Return the stored rollout groups (one prompt's completions each) that a restarted run can reuse.

        The result maps the `quarantined` groups to None, so that they are not generated again. `GroupLogWriter.recover`
        explains the other arguments.

        Raises:
            StorageError: the log cannot be read.
        """
        asked = [self.writer.recover.remote(branch, role, step, since) for role in roles]
        found = self.values(asked, "read from the group log")
        return RecoveredGroups(self.writer, [key for keys in found for key in keys], quarantined)

    def values(self, refs: list[Any], what: str) -> list[Any]:
        """Wait for the Ray calls `refs` and return their results. Raises StorageError on a failure or timeout.

        `what` tells the error message what the calls do, for example "write to the group log".
        """
        import ray

        try:
            return ray.get(refs, timeout=self._seconds)
        except ray.exceptions.GetTimeoutError as exc:
            _, late = ray.wait(refs, num_returns=len(refs), timeout=0)
            raise StorageError(
                f"Access to the stored groups timed out: {len(late)} of {len(refs)} calls did not {what} within "
                f"{self._seconds:.0f} s. Check that the file system responds, or raise deadlines.save_seconds."
            ) from exc
        except ray.exceptions.RayError as exc:
            raise storage_error(exc, what) from exc

    def close(self) -> None:
        """Wait for the writer's pending calls and stop the actor. A restarted training loop starts a new writer."""
        import ray

        with suppress(StorageError):  # Even if the writer died or timed out, its completed writes are on disk.
            self.values([self.writer.close.remote()], "close the group log")
        ray.kill(self.writer)


class GroupWriteQueue:
    """A queue of rollout groups (one prompt's completions each) that are written to disk one batch at a time.

    It never blocks. A callback is invoked once for each group, when the group is on disk or its write has failed.
    """

    def __init__(
        self,
        log: Any,
        inbox: Inbox,
        written: Callable[[GroupKey, Any, BaseException | None], None],
        *,
        folder: Path,
        limit_seconds: float,
        keeps: bool,
    ) -> None:
        """Create an empty queue for a log writer.

        Args:
            log: actor handle of the `GroupLogWriter`.
            inbox: delivers the writer's replies to the caller's thread.
            written: called with each group's key, its Ray reference and its write error, which is None on success.
            folder: the log's directory, which is named in error messages.
            limit_seconds: the timeout for writing one batch, which `check` enforces.
            keeps: whether `written` receives a reference to a copy on the writer's node, which survives the loss of
                the sampler's node.
        """
        self._log, self._inbox, self._written = log, inbox, written
        self._folder, self._limit_seconds, self._keeps = folder, limit_seconds, keeps
        self._waiting: deque[LoggedGroup] = deque()
        # Groups whose write failed because another group in the same batch may have been lost with its node. They are
        # written again one at a time, so that a lost group cannot make the others fail.
        self._retries: deque[LoggedGroup] = deque()
        self._in_flight: list[LoggedGroup] = []
        self._sent_at = 0.0

    def __len__(self) -> int:
        return len(self._waiting) + len(self._retries) + len(self._in_flight)

    def add(self, group: LoggedGroup) -> None:
        """Queue a generated group for writing."""
        self._waiting.append(group)
        self._send()

    def check(self) -> None:
        """Raise StorageError if the write in progress has exceeded its timeout.

        The caller must process the writer's pending replies first, or a finished write could be mistaken for a timeout.
        """
        if self._in_flight and time.monotonic() - self._sent_at > self._limit_seconds:
            raise StorageError(
                f"Writing {len(self._in_flight)} finished groups to the group log {self._folder} took longer than "
                f"{self._limit_seconds:g} s (deadlines.save_seconds). Check that the file system responds, then "
                "continue with `quorum train --resume RUN`."
            )

    def _send(self) -> None:
        if self._in_flight or not (groups := self._next_batch()):
            return
        self._in_flight, self._sent_at = groups, time.monotonic()
        step, refs = groups[0].log_step, [group.ref for group in groups]
        if self._keeps and _may_be_lost(refs):
            answer, *refs = self._log.keep_all.options(num_returns=1 + len(refs)).remote(step, *refs)
        else:
            answer = self._log.append_all.remote(step, *refs)

        def on_reply(_: Any, error: BaseException | None) -> None:
            self._in_flight = []
            if error is not None and len(groups) > 1 and is_lost(error):
                self._retries += groups
                self._send()
                return
            self._send()
            for group, ref in zip(groups, refs, strict=True):
                self._written(group.key, ref, error)

        self._inbox.expect(answer, on_reply)

    def _next_batch(self) -> list[LoggedGroup]:
        """Remove and return the next groups to write.

        A group that needs a retry is returned alone. Otherwise the batch has up to MAX_GROUPS_PER_RECORD groups with
        the same step, rollback number and role.
        """
        if self._retries:
            return [self._retries.popleft()]
        groups: list[LoggedGroup] = []
        while self._waiting and len(groups) < MAX_GROUPS_PER_RECORD:
            if groups and _file_of(self._waiting[0]) != _file_of(groups[0]):
                break
            groups.append(self._waiting.popleft())
        return groups


def _may_be_lost(refs: Sequence[Any]) -> bool:
    """Return whether any of the objects could be lost with a node. Ray keeps small results in the driver instead."""
    from ray.experimental.locations import get_local_object_locations

    sizes = [location["object_size"] for location in get_local_object_locations(list(refs)).values()]
    return sum(size is not None and 0 < size < MAX_INLINE_BYTES for size in sizes) < len(refs)


def is_lost(error: BaseException) -> bool:
    """Return whether a Ray call failed because an input object was lost with its node."""
    import ray

    lost = ray.exceptions.ObjectLostError
    return isinstance(error, lost) or isinstance(getattr(error, "cause", None), lost)


def _file_of(group: LoggedGroup) -> tuple[int, int, str]:
    return group.log_step, group.key.branch, group.key.role.value


class RecoveredGroup(NamedTuple):
    """Ray object references to one prompt's recovered completions (`group`), metadata (`receipt`) and vote counts."""

    receipt: Any
    group: Any
    tally: Any
    """Reference to the group's vote counts (a `Tally`), or to `StoredRewards` or None if they must be counted."""


class RecoveredGroups(Mapping[GroupKey, RecoveredGroup | None]):
    """The rollout groups (one prompt's completions each) that were found on disk after a restart, by key.

    A group that was dropped after repeated sampler failures maps to None.

    Groups are loaded only on access, because the log can hold gigabytes if the crash came long after a checkpoint.
    """

    def __init__(self, writer: Any, keys: Iterable[GroupKey], quarantined: Iterable[GroupKey] = ()) -> None:
        self._is_held = dict.fromkeys(keys, True) | dict.fromkeys(quarantined, False)
        self._fetch = writer.fetch.options(num_returns=3)

    def __getitem__(self, key: GroupKey) -> RecoveredGroup | None:
        return RecoveredGroup(*self._fetch.remote(key)) if self._is_held[key] else None

    def __contains__(self, key: object) -> bool:
        return key in self._is_held

    def __iter__(self) -> Iterator[GroupKey]:
        return iter(self._is_held)

    def __len__(self) -> int:
        return len(self._is_held)
