"""Stores each prompt's completions (a "group") in a write-ahead log, so that a resumed run can reuse them.

Finished groups are appended in small batches to an Arrow IPC stream and fsynced. Every complete record survives a kill
-9 or a later failed write. When a step ends, all its groups are written to one Parquet file together with their votes
and rewards. The code calls a stream a "running" file and a Parquet file a "closed" file.

`GroupLogWriter` runs as a Ray actor on the driver's node. The driver calls it through `log_client.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from io import FileIO
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from quorum.configs.reward_sections import VERIFIER
from quorum.errors import DataError
from quorum.types import GroupKey, Role, RolloutGroup, RolloutMetadata, Tally, TermValues
from quorum.types.group_tokens import GroupTokens, TokenSelection
from quorum.utils.storage import append, cleaning_up, fsync_dir, replacing, storage_errors

from .evaluation_identity import attempts_with_other_passes
from .group_table import (
    GROUP_SCHEMA,
    GroupFile,
    StepRecord,
    file_stem,
    group_at,
    keys_of,
    list_group_files,
    read_file,
    record_slices,
    tally_at,
    tally_batch,
    to_batch,
    with_columns,
)
from .route_files import RouteFiles
from .stretches import Stretch, read_stretches

MAX_GROUPS_PER_RECORD = 128
"""The maximum number of rollout groups (one prompt's completions each) that are written to the log together.

Writing several together saves fsync calls and Arrow conversions. A higher limit would gain little.
"""
ROWS_PER_ROW_GROUP = 32
"""The number of rows in each Parquet row group. One row holds one prompt's completions.

The value limits the memory that is needed to write a step's file.
"""
REPEATED = (Role.EVAL, Role.PROBE, Role.HEALTH, Role.GREEDY)
"""The roles of completions that are generated for evaluation rather than for training.

Their group IDs are prompt indices, so every evaluation repeats the same IDs.
"""
RECOVERED = "recovered"
"""The sampler ID that is reported for completions that were restored from disk instead of being generated."""
_LOGPROBS = "completions.list.element.rollout_logprobs.list.element"
# The columns to dictionary-encode. Floats are excluded because the encoding would merge NaNs with different bits.
_DICTIONARY_COLUMNS = ["role", "data_source", "end_state", "provenance"]


def on_this_node() -> Any:
    """Return a Ray scheduling strategy that pins an actor to this node, where it can access the run directory."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    return NodeAffinitySchedulingStrategy(node_id=ray.get_runtime_context().get_node_id(), soft=False)


def read_log_stream(path: Path) -> list[pa.RecordBatch]:
    """Return the complete Arrow record batches in a write-ahead log file. A partly written last batch is ignored.

    Columns that the file lacks are filled with nulls.

    Raises:
        DataError: a column has a different type than this release expects.
    """
    batches: list[pa.RecordBatch] = []
    try:
        reader = pa.ipc.open_stream(pa.memory_map(str(path)))
        unlike = {field.name for field in reader.schema if field not in GROUP_SCHEMA} & set(GROUP_SCHEMA.names)
        if unlike:
            held = ", ".join(sorted(unlike))
            raise DataError(
                f"{path} stores the columns {held} in a different format than this release uses. Finish the run with "
                "the release that started it."
            )
        batches.extend(with_columns(batch, GROUP_SCHEMA.names) for batch in reader)
    except (OSError, pa.ArrowException):
        pass  # A killed writer can leave a partial record. All batches read before it are complete.
    return batches


class StoredRewards(NamedTuple):
    """Holds the reward values that stay valid when a group's votes are counted again."""

    terms: tuple[TermValues, ...]


@dataclass(slots=True)
class _RecoveryIndex:
    """Records where the completions and vote counts that were stored before a restart can be found."""

    # Each group's location: a memory-mapped batch or a Parquet file, and the row index in it.
    places: dict[GroupKey, tuple[pa.RecordBatch | Path, int]] = field(default_factory=dict)
    # Maps each group to (the number of the run attempt that counted its votes, the vote counts).
    tallies: dict[GroupKey, tuple[int, Tally | None]] = field(default_factory=dict)

    def add(self, file: GroupFile) -> None:
        """Add one file's completions and vote counts to the index. Add files oldest first, as later entries win."""
        if file.is_closed:
            keys = keys_of(read_file(file.path, ("branch", "role", "group_id")))
            self.places |= {key: (file.path, row) for row, key in enumerate(keys)}
            return
        for batch in read_log_stream(file.path):
            for row, key in enumerate(keys_of(batch)):
                if not batch.column("completions")[row].is_valid:
                    self.tallies[key] = file.incarnation, tally_at(batch, row)
                    continue
                self.places[key] = batch, row
                if key in self.tallies and self.tallies[key][0] < file.incarnation:
                    del self.tallies[key]  # That tally belongs to completions from an earlier attempt.


class GroupLogWriter:
    """Stores rollout groups (one prompt's completions each) on disk, and finds them again when the run resumes.

    A group is first appended to a write-ahead log. When its step ends, it is moved to that step's Parquet file.

    Example:
        log = GroupLogWriter(run_dir, incarnation=0)
        log.append_all(3, *groups)                          # durable when it returns
        log.close_step(3, 0, Role.TRAIN, records, *groups)  # groups/step-000003.b00.i00.parquet
    """

    def __init__(self, run_dir: str, incarnation: int, needs_routes: bool = False) -> None:
        """Open the log. With `needs_routes`, a training group is recovered only together with its routes."""
        self._run_dir, self._incarnation, self._needs_routes = Path(run_dir), incarnation, needs_routes
        self._routes = RouteFiles(run_dir)
        self._routes.remove_unfinished()
        self._folder = self._run_dir / "groups"
        self._found: dict[Role, _RecoveryIndex] = {}
        # The most recently read file for each kind of group. Reads alternate between training and teacher groups, so a
        # single cached file would be evicted every time.
        self._last_read: dict[Role, tuple[Path, pa.Table]] = {}
        with storage_errors(self._folder):
            self._folder.mkdir(parents=True, exist_ok=True)
            for cut_off in self._folder.glob("*.parquet.tmp"):
                with cleaning_up(cut_off):
                    cut_off.unlink(missing_ok=True)
        # pyarrow's first conversion imports pandas. Trigger that slow import before any group arrives.
        to_batch(0, incarnation, [])
        # The open log streams that this writer appends to.
        self._opened: dict[GroupFile, FileIO] = {}
        # Maps each write-ahead log file to those of its groups that have not been written to a Parquet file yet. A log
        # file is deleted when no such group remains. Log files from before a restart are tracked too, except
        # those of an earlier stretch. They may hold superseded groups, which no Parquet file will take.
        self._stretches = read_stretches(run_dir)
        self._unclosed = {
            file: {key for batch in read_log_stream(file.path) for key in keys_of(batch)}
            for file in list_group_files(run_dir)
            if not file.is_closed and not self._stretches_after(file.incarnation)
        }

    def append_all(self, step: int, *groups: RolloutGroup) -> None:
        """Append finished groups to the log and fsync, so that they survive a kill -9 or a power failure.

        All groups must have the same step, rollback number (`branch`) and role, such as training or evaluation. They
        are written as one record, or as several if they are large.

        Raises:
            StorageError: the write failed. Earlier groups are preserved and the writer remains usable.
        """
        routed = [group for group in groups if group.prompt_routes is not None]
        for group in routed:  # A crash must not leave new tokens beside the routes of an earlier copy.
            self._routes.discard(group.key)
        for part in record_slices(groups, len(groups)):
            self._append(step, [group.key for group in groups[part]], to_batch(step, self._incarnation, groups[part]))
        for group in routed:
            self._routes.write(group)

    def keep_all(self, step: int, *groups: RolloutGroup) -> tuple[RolloutGroup | None, ...]:
        """Write groups of completions to the log, and return `(None, *groups)`.

        Returning the groups makes Ray copy them to this node's object store, where they survive a failure of the
        sampler's node. The leading None is a separate Ray result. Waiting for it tells the caller that the write is
        done, without transferring any tokens.
        """
        self.append_all(step, *groups)
        return None, *groups

    def join(self, receipts: Sequence[RolloutMetadata], *parts: RolloutGroup) -> tuple[RolloutMetadata, RolloutGroup]:
        """Merge the parts of one prompt's completions and their metadata (`receipts`), without writing anything.

        This actor reads the tokens anyway. A Ray task for the merge would have to start a worker process.
        """
        completions = sorted((c for part in parts for c in part.completions), key=lambda completion: completion.index)
        first = next((part for part in parts if part.prompt_routes is not None), parts[0])
        group = replace(first, completions=tuple(completions), attempts=max(part.attempts for part in parts))
        receipt = RolloutMetadata.of(
            group,
            sampler_id="+".join(sorted({receipt.sampler_id for receipt in receipts})),
            num_prefilled_tokens=sum(receipt.num_prefilled_tokens for receipt in receipts),
            seconds=max(receipt.seconds for receipt in receipts),
        )
        return receipt, group

    def select_tokens(
        self, selections: Sequence[TokenSelection], *groups: RolloutGroup
    ) -> list[dict[int, GroupTokens]]:
        """Return the tokens of each learner rank's selection from a step's `groups`, without writing anything."""
        return [
            {position: GroupTokens.of(groups[position], indices) for position, indices in selection.items()}
            for selection in selections
        ]

    def append_tallies(self, tallies: Sequence[tuple[GroupKey, Tally]], step: int) -> None:
        """Write the vote counts of several prompts to the log, so that a resumed run need not count the votes again.

        All groups must have the same rollback number (`branch`) and role.

        Raises:
            StorageError: the write failed.
        """
        self._append(step, [key for key, _ in tallies], tally_batch(step, self._incarnation, tallies))

    def _append(self, step: int, keys: Sequence[GroupKey], batch: pa.RecordBatch) -> None:
        wanted = (step, keys[0].branch, self._incarnation, keys[0].role)
        file = next((file for file in self._opened if file[:4] == wanted), None) or self._open_stream(*wanted)
        with storage_errors(file.path):
            append(self._opened[file], batch.serialize())
        self._unclosed[file].update(keys)

    def _open_stream(self, step: int, branch: int, incarnation: int, role: Role) -> GroupFile:
        """Create a new write-ahead log file under an unused name.

        `branch` is the number of rollbacks so far, and `incarnation` is the number of restarts.
        """
        stem = file_stem(step, branch, incarnation, role)
        names = [f"{stem}.running.arrow", *(f"{stem}.running-{part}.arrow" for part in range(1, 1000))]
        path = next(self._folder / name for name in names if not (self._folder / name).exists())
        with storage_errors(path):
            opened = open(path, "xb", buffering=0)  # noqa: SIM115
            try:
                fsync_dir(self._folder)
                append(opened, GROUP_SCHEMA.serialize())
            except OSError:
                opened.close()
                raise
        file = GroupFile(step, branch, incarnation, role, False, path)
        self._opened[file], self._unclosed[file] = opened, set()
        return file

    def close_step(
        self,
        step: int,
        branch: int,
        role: Role,
        records: Sequence[StepRecord],
        *groups: RolloutGroup,
        dropped: Sequence[GroupKey] = (),
    ) -> str:
        """Write a finished step's completions, votes and rewards to one Parquet file, atomically.

        `groups` holds each prompt's completions, and `records` holds their votes and rewards in the same order.
        `branch` is the number of rollbacks so far. For an evaluation, `step` counts the training steps before it.

        A write-ahead log stream is deleted once each of its groups is in a Parquet file, precedes a rollback or was
        `dropped` without completions. The log can hold the first wave of a dropped group.

        Returns:
            The path of the Parquet file.

        Raises:
            StorageError: the write failed. The log stream still holds the groups.
            ValueError: the records do not match the groups.
        """
        if len(records) != len(groups):
            raise ValueError(
                f"Expected one record per group, got {len(records)} records for {len(groups)} groups of step {step}."
            )
        path = self._folder / f"{file_stem(step, branch, self._incarnation, role)}.parquet"
        options = {"use_dictionary": _DICTIONARY_COLUMNS, "column_encoding": {_LOGPROBS: "BYTE_STREAM_SPLIT"}}
        with (
            replacing(path) as temporary,
            pq.ParquetWriter(temporary, GROUP_SCHEMA, compression="zstd", **options) as writer,
        ):
            for part in record_slices(groups, ROWS_PER_ROW_GROUP):
                writer.write_batch(to_batch(step, self._incarnation, groups[part], records[part]))
        closed = {*dropped, *(record.key for record in records)}
        for file, keys in list(self._unclosed.items()):
            if role not in REPEATED or file.step == step:  # Evaluations at other steps reuse the same group IDs.
                keys -= closed
            if not keys or file.branch < branch:
                del self._unclosed[file]
                if file in self._opened:
                    self._opened.pop(file).close()
                with cleaning_up(file.path):
                    file.path.unlink(missing_ok=True)
        return str(path)

    def recover(self, branch: int, role: Role, from_step: int, since: int = 0) -> list[GroupKey]:
        """Find the stored rollout groups (one prompt's completions each) that a restarted run can reuse.

        A group can have been stored several times. The copy from the latest attempt is then used, where each restart of
        the run begins a new attempt. Within one attempt, a Parquet file is preferred to the write-ahead log.

        Args:
            branch: the number of rollbacks so far. Groups from before the last rollback are ignored.
            role: the kind of group to find, such as training or evaluation.
            from_step: the first step to search. For evaluation groups, later steps are not searched, because every
                evaluation uses the same group IDs.
            since: the number of the first attempt to search.

        Returns:
            The group keys in ID order. Pass each key to `fetch` to load its group.
        """
        found = self._found[role] = _RecoveryIndex()
        others = attempts_with_other_passes(self._run_dir) if role in REPEATED else ()
        files = [file for file in list_group_files(self._run_dir, role) if file.incarnation not in others]
        for file in sorted(files, key=lambda file: (file.incarnation, file.is_closed, file.step)):
            is_in_time = file.step == from_step or (file.step > from_step and role not in REPEATED)
            if file.branch == branch and file.incarnation >= since and is_in_time and not self._is_superseded(file):
                found.add(file)
        if self._needs_routes and role is Role.TRAIN:
            return sorted(filter(self._routes.has, found.places))
        return sorted(found.places)

    def _stretches_after(self, incarnation: int) -> list[Stretch]:
        return [stretch for stretch in self._stretches if stretch.incarnation > incarnation]

    def _is_superseded(self, file: GroupFile) -> bool:
        """Return whether a later stretch would generate the file's groups with other weights or settings."""
        later = self._stretches_after(file.incarnation)
        if file.role in (Role.TRAIN, Role.TEACHER):
            later = [stretch for stretch in later if not stretch.only_changes_rules]
        return any(file.step > one.step or (one.resamples and file.role not in REPEATED) for one in later)

    def _still_valid(self, tally: Tally | None, incarnation: int) -> Tally | StoredRewards | None:
        """Return what the current stretch can use of a tally that the attempt `incarnation` has counted."""
        later = self._stretches_after(incarnation)
        if tally is None or not any(stretch.recounts for stretch in later):
            return tally
        if any("voting.rewards" in stretch.changes for stretch in later):
            return None
        terms = (term for term in tally.terms if term.label is None and term.name.partition("/")[0] != VERIFIER)
        return StoredRewards(tuple(terms))

    def fetch(self, key: GroupKey) -> tuple[RolloutMetadata, RolloutGroup, Tally | StoredRewards | None]:
        """Load one prompt's completions that were stored before a restart.

        Return (metadata, completions, vote counts). The vote counts are None if they were not stored.

        The three values are separate Ray results, so the driver can read the metadata without loading any tokens.

        Raises:
            KeyError: `recover` did not return this key.
        """
        found = self._found[key.role]
        held, row = found.places[key]
        if isinstance(held, Path):
            if key.role not in self._last_read or self._last_read[key.role][0] != held:
                self._last_read[key.role] = held, read_file(held)
            _, rows = self._last_read[key.role]
            group, tally = group_at(rows, row), tally_at(rows, row)
            counted_by = rows["incarnation"][row].as_py()
        else:
            group = group_at(held, row)
            counted_by, tally = found.tallies.get(key, (0, None))
        if self._needs_routes and key.role is Role.TRAIN:
            group = self._routes.attach_to(group)
        receipt = RolloutMetadata.of(group, sampler_id=RECOVERED, num_prefilled_tokens=0, seconds=0.0)
        return receipt, group, self._still_valid(tally, counted_by)

    def close(self) -> None:
        """Close the open log streams. Their files stay on disk, so that a restarted run can recover the groups."""
        while self._opened:
            self._opened.popitem()[1].close()
