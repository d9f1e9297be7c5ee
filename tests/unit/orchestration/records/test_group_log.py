"""Tests for the group log on real files: exact round trips, partial writes, kills, full disks and restarts."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorum.errors import DataError, StorageError
from quorum.orchestration.records import group_table
from quorum.orchestration.records.group_log import GroupLogWriter, read_log_stream
from quorum.orchestration.records.group_table import (
    GROUP_SCHEMA,
    StepRecord,
    closed_files,
    group_at,
    list_group_files,
    read_file,
    read_groups,
)
from quorum.types import EndState, GroupKey, Role, RolloutGroup, Tally, VersionSpan
from tests.support import builders
from tests.support.votes import decide

ROOT = Path(__file__).parents[4]


def make_group(number: int, *, branch: int = 0, role: Role = Role.TRAIN, seed: int = 0) -> RolloutGroup:
    """Build a group of three random completions that span two policy versions. The first one is truncated."""
    rng = np.random.default_rng((seed, number))
    completions = [
        builders.make_completion(
            index,
            rng.integers(0, 2**31 - 1, 4 + index),
            text=f"so the answer is {index} \u00e9\n",
            logprobs=-rng.exponential(size=4 + index),
            finish_reason="stop" if index else "length",
        )
        for index in range(3)
    ]
    mixed = [replace(one, spans=(VersionSpan(3, 0), VersionSpan(4, 2))) for one in completions]
    return replace(builders.make_group(mixed, group_id=number, role=role, branch=branch), attempts=2)


def make_tally(group: RolloutGroup) -> Tally:
    """Build a tally in which two of three answers agree."""
    return builders.make_scored(group, (0, 1, 1)).tally


def close(log: GroupLogWriter, step: int, groups: Sequence[RolloutGroup]) -> Path:
    records = []
    for group in groups:
        scored = builders.make_scored(group, (0, 1, 1), train_mask=(True, True, False))
        receipt = builders.make_receipt(scored)
        records.append(StepRecord(group.key, scored.tally, decide(scored.tally), EndState.TRAINED, receipt))
    return Path(log.close_step(step, groups[0].branch, Role.TRAIN, records, *groups))


def ids(log: GroupLogWriter, from_step: int = 0) -> list[int]:
    """Return the IDs of the training groups that the writer recovers."""
    return [key.group_id for key in log.recover(0, Role.TRAIN, from_step)]


def assert_equal_groups(left: RolloutGroup, right: RolloutGroup) -> None:
    assert left.content_hash() == right.content_hash()
    assert left.prompt_token_ids.tobytes() == right.prompt_token_ids.tobytes()
    for name in ("key", "prompt_id", "data_source", "prompt_text", "attempts"):
        assert getattr(left, name) == getattr(right, name)
    for a, b in zip(left.completions, right.completions, strict=True):
        assert (a.index, a.text, a.finish_reason, a.spans) == (b.index, b.text, b.finish_reason, b.spans)
        assert b.token_ids.dtype == np.int32 and b.rollout_logprobs.dtype == np.float32


def test_a_closed_step_holds_groups_votes_and_rewards(tmp_path: Path) -> None:
    log, groups = GroupLogWriter(str(tmp_path), 0), [make_group(4), make_group(5)]
    log.append_all(7, *groups)
    path = close(log, 7, groups)
    assert [file.name for file in path.parent.iterdir()] == [path.name] == ["step-000007.b00.i00.parquet"]
    table = read_groups(tmp_path)
    assert table.schema.equals(GROUP_SCHEMA)
    row = table.to_pylist()[1]
    assert (row["step"], row["group_id"], row["role"], row["incarnation"]) == (7, 5, "train", 0)
    assert row["answers"] == ["0", "1", "1"] and row["outcomes"] == ["answered"] * 3
    assert row["rewards"] == [0.0, 1.0, 1.0] and row["train_mask"] == [True, True, False]
    assert row["pseudo_label"] == "1" and row["agreement"] == 2 / 3 and row["end_state"] == "trained"
    for index, group in enumerate(groups):
        assert_equal_groups(group, group_at(table, index))


def test_tokens_and_logprobs_round_trip_bit_for_bit_even_for_odd_floats(tmp_path: Path) -> None:
    bits = np.array([0x7FC00001, 0x7FC00002, 0xFFC00000, 0x80000000, 0, 0xFF800000, 1], dtype=np.uint32)
    odd = builders.make_completion(0, [0, 2**31 - 1, -1, 5, 5, 5, 5], text="", finish_reason="abort")
    odd, empty = replace(odd, rollout_logprobs=bits.view(np.float32), spans=()), builders.make_completion(1, [])
    prompt = replace(builders.make_prompt(0, ()), text="\U0001f600", data_source="odd \ud800")
    group = builders.make_group([odd, empty], group_id=2**40, prompt=prompt)
    log = GroupLogWriter(str(tmp_path), 0)
    log.append_all(0, group)
    assert log.recover(0, Role.TRAIN, 0) == [group.key]
    assert log.fetch(group.key)[1].completions[0].rollout_logprobs.tobytes() == bits.tobytes()
    log.close_step(0, 0, Role.TRAIN, [StepRecord(group.key)], group)
    back = group_at(read_groups(tmp_path), 0)
    assert back.completions[0].rollout_logprobs.tobytes() == bits.tobytes()
    assert back.content_hash() == group.content_hash()
    assert (back.prompt_text, back.data_source) == ("\U0001f600", "odd ?")


@pytest.mark.parametrize("cut", [1, 9, 200])
def test_truncated_stream_is_readable_up_to_the_last_complete_record(tmp_path: Path, cut: int) -> None:
    log, groups = GroupLogWriter(str(tmp_path), 0), [make_group(number) for number in range(4)]
    log.append_all(0, *groups[:3])
    log.append_all(0, groups[3])
    (file,) = list_group_files(tmp_path)
    os.truncate(file.path, file.path.stat().st_size - cut)
    later = GroupLogWriter(str(tmp_path), 1)
    assert ids(later) == [0, 1, 2]
    assert_equal_groups(groups[1], later.fetch(groups[1].key)[1])
    with pytest.raises(KeyError):
        later.fetch(groups[3].key)


@pytest.mark.parametrize("length", [0, 1, 40])
def test_stream_truncated_in_its_header_is_empty(tmp_path: Path, length: int) -> None:
    GroupLogWriter(str(tmp_path), 0).append_all(0, make_group(0))
    (file,) = list_group_files(tmp_path)
    os.truncate(file.path, length)
    assert read_log_stream(file.path) == [] and ids(GroupLogWriter(str(tmp_path), 1)) == []


def test_a_writer_killed_with_sigkill_loses_no_group_it_reported(tmp_path: Path) -> None:
    code = (
        "import sys; from quorum.orchestration.records.group_log import GroupLogWriter\n"
        "from tests.unit.orchestration.records.test_group_log import make_group\n"
        "log = GroupLogWriter(sys.argv[1], 0)\n"
        "for number in range(100000):\n"
        "    log.append_all(0, make_group(number)); print(number, flush=True)\n"
    )
    words = [sys.executable, "-c", code, str(tmp_path)]
    writer = subprocess.Popen(words, stdout=subprocess.PIPE, text=True, cwd=ROOT)
    assert writer.stdout is not None
    try:
        reported = [int(writer.stdout.readline()) for _ in range(20)]
    finally:
        writer.send_signal(signal.SIGKILL)
        rest = writer.stdout.read().split("\n")[:-1]
        writer.wait(timeout=20)
    last = int(rest[-1]) if rest else reported[-1]
    log = GroupLogWriter(str(tmp_path), 1)
    found = ids(log)
    assert found[: last + 1] == list(range(last + 1)) and len(found) <= last + 2
    assert_equal_groups(make_group(last), log.fetch(GroupKey(0, Role.TRAIN, last))[1])


def test_recovery_reads_closed_files_and_streams_of_earlier_incarnations(tmp_path: Path) -> None:
    first = GroupLogWriter(str(tmp_path), 0)
    close(first, 0, [make_group(0)])
    close(first, 1, [make_group(1)])
    for group in (make_group(2), make_group(9, branch=1), make_group(0, role=Role.EVAL)):
        first.append_all(2, group)
    second = GroupLogWriter(str(tmp_path), 1)
    assert ids(second, 1) == [1, 2]
    assert_equal_groups(make_group(1), second.fetch(GroupKey(0, Role.TRAIN, 1))[1])
    second.append_all(2, make_group(3))
    third = GroupLogWriter(str(tmp_path), 2)
    assert ids(third, 1) == [1, 2, 3]
    close(third, 2, [make_group(2), make_group(3)])
    left = sorted(file.path.name for file in list_group_files(tmp_path, Role.TRAIN) if not file.is_closed)
    assert left == ["step-000002.b01.i00.running.arrow"]


def test_a_writer_restarted_in_the_same_incarnation_does_not_overwrite_its_stream(tmp_path: Path) -> None:
    GroupLogWriter(str(tmp_path), 0).append_all(0, make_group(0))
    again = GroupLogWriter(str(tmp_path), 0)
    again.append_all(0, make_group(1))
    assert ids(again) == [0, 1]


def test_a_stream_stays_until_all_its_groups_are_closed(tmp_path: Path) -> None:
    log = GroupLogWriter(str(tmp_path), 0)
    log.append_all(0, make_group(0), make_group(1))
    close(log, 0, [make_group(0)])
    assert [file.is_closed for file in list_group_files(tmp_path)] == [False, True]
    close(log, 1, [make_group(1)])
    assert [file.is_closed for file in list_group_files(tmp_path)] == [True, True]


def test_highest_branch_and_incarnation_supersede_other_files_of_a_step(tmp_path: Path) -> None:
    for incarnation, step, group in (
        (0, 3, make_group(1)),
        (2, 3, make_group(2)),
        (1, 3, make_group(3, branch=1)),
        (0, 2, make_group(0)),
        (0, 4, make_group(4)),  # This belongs to the branch that was rolled back at step 3.
    ):
        close(GroupLogWriter(str(tmp_path), incarnation), step, [group])
    assert read_groups(tmp_path)["group_id"].to_pylist() == [0, 3]
    assert closed_files(tmp_path)[3][1:3] == (1, 1)
    assert read_groups(tmp_path, step=9).num_rows == 0


def test_mismatched_records_are_refused(tmp_path: Path) -> None:
    log, record = GroupLogWriter(str(tmp_path), 0), StepRecord(GroupKey(0, Role.TRAIN, 1))
    with pytest.raises(ValueError, match="record of group"):
        log.close_step(0, 0, Role.TRAIN, [record], make_group(2))
    with pytest.raises(ValueError, match="1 records for 0 groups"):
        log.close_step(0, 0, Role.TRAIN, [record])
    assert list_group_files(tmp_path) == []


def test_a_broken_parquet_file_is_a_data_error_naming_it(tmp_path: Path) -> None:
    os.truncate(close(GroupLogWriter(str(tmp_path), 0), 0, [make_group(0)]), 100)
    with pytest.raises(DataError, match="step-000000"):
        read_groups(tmp_path)


FULL_DISK = """
import resource, sys
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.errors import StorageError
from quorum.types import Role
from tests.unit.orchestration.records.test_group_log import make_group
log = GroupLogWriter(sys.argv[1], 0)
resource.setrlimit(resource.RLIMIT_FSIZE, (30_000, 30_000))
groups = []
try:
    while True:
        group = make_group(len(groups)); log.append_all(0, group); groups.append(group)
except StorageError as error:
    print(len(groups), error)
try:
    log.append_all(0, make_group(len(groups)))
except StorageError as error:
    print("again")
resource.setrlimit(resource.RLIMIT_FSIZE, (2_000, 30_000))
try:
    log.close_step(0, 0, Role.TRAIN, [StepRecord(group.key) for group in groups], *groups)
except StorageError as error:
    print(error)
"""


@pytest.mark.slow
def test_a_full_disk_is_a_storage_error_and_loses_nothing_written_before(tmp_path: Path) -> None:
    words = [sys.executable, "-c", FULL_DISK, str(tmp_path)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60, cwd=ROOT, check=True)
    first, again, closing = done.stdout.strip().split("\n")
    count = int(first.split()[0])
    assert count > 2 and "disk full while writing" in first and "running.arrow" in first and again == "again"
    assert "disk full while writing" in closing and "step-000000.b00.i00.parquet" in closing
    log = GroupLogWriter(str(tmp_path), 1)
    assert ids(log) == list(range(count))
    assert_equal_groups(make_group(count - 1), log.fetch(GroupKey(0, Role.TRAIN, count - 1))[1])
    assert [file.suffix for file in (tmp_path / "groups").iterdir()] == [".arrow"]


def test_file_from_an_older_release_is_read_with_null_new_columns(tmp_path: Path) -> None:
    group = make_group(3)
    path = close(GroupLogWriter(str(tmp_path), 0), 0, [group])
    new = ["weights", "jury", "jury_provenance", "is_paid", "num_unjudged", "num_undecided_pairs", "weight", "penalty"]
    pq.write_table(pq.read_table(path).drop_columns(new), path)
    rows = read_file(path)
    assert rows.column_names == GROUP_SCHEMA.names
    assert [rows.column(name).null_count for name in new] == [1] * len(new)
    assert_equal_groups(group_at(rows, 0), group)
    assert group_table.tally_at(rows, 0) == make_tally(group)


def rewrite(path: Path, schema: pa.Schema) -> None:
    """Rewrite a log stream with a different schema, as another release would have written it."""
    batches, beside = read_log_stream(path), path.with_suffix(".tmp")
    with pa.ipc.new_stream(str(beside), schema) as stream:
        for batch in batches:
            columns = [batch.column(field.name).cast(field.type) for field in schema]
            stream.write_batch(pa.RecordBatch.from_arrays(columns, schema=schema))
    beside.replace(path)  # The original file is still memory-mapped.


def test_log_stream_from_an_older_release_is_recovered(tmp_path: Path) -> None:
    log, group = GroupLogWriter(str(tmp_path), 0), make_group(3)
    log.append_all(0, group)
    log.append_tallies([(group.key, make_tally(group))], 0)
    [file] = list_group_files(tmp_path)
    new = ("weights", "jury", "jury_provenance", "num_undecided_pairs", "penalty", "observations")
    rewrite(file.path, pa.schema([field for field in GROUP_SCHEMA if field.name not in new]))
    later = GroupLogWriter(str(tmp_path), 1)
    assert later.recover(0, Role.TRAIN, 0) == [group.key]
    _, back, tally = later.fetch(group.key)
    assert_equal_groups(group, back)
    assert tally == make_tally(group)


def test_log_stream_with_a_changed_column_type_is_rejected(tmp_path: Path) -> None:
    GroupLogWriter(str(tmp_path), 0).append_all(0, make_group(3))
    [file] = list_group_files(tmp_path)
    place = GROUP_SCHEMA.get_field_index("attempts")
    rewrite(file.path, GROUP_SCHEMA.set(place, pa.field("attempts", pa.string())))
    with pytest.raises(DataError, match="running.arrow"):
        GroupLogWriter(str(tmp_path), 1)


def test_regenerated_group_does_not_reuse_the_old_tally(tmp_path: Path) -> None:
    first, second = make_group(0, seed=1), make_group(0, seed=2)
    log = GroupLogWriter(str(tmp_path), 0)
    log.append_all(1, first)
    log.append_tallies([(first.key, make_tally(first))], 0)
    again = GroupLogWriter(str(tmp_path), 1)
    assert ids(again) == [0]
    assert again.fetch(first.key)[2] == make_tally(first), (
        "the tally is found although the group was logged under a later step"
    )
    again.append_all(1, second)
    third = GroupLogWriter(str(tmp_path), 2)
    assert ids(third) == [0]
    _, back, tally = third.fetch(first.key)
    assert back.content_hash() == second.content_hash() and tally is None
    third.append_tallies([(second.key, make_tally(second))], 0)
    assert ids(third) == [0] and third.fetch(first.key)[2] == make_tally(second)


def test_group_above_the_arrow_size_limit_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_table, "ARROW_BYTES", 10)
    with pytest.raises(StorageError, match="max_completion_tokens"):
        GroupLogWriter(str(tmp_path), 0).append_all(0, make_group(0))


def test_many_groups_span_row_groups_in_order(tmp_path: Path) -> None:
    groups = [make_group(number) for number in range(70)]
    close(GroupLogWriter(str(tmp_path), 0), 0, groups)
    table = read_groups(tmp_path, step=0)
    assert table["group_id"].to_pylist() == list(range(70))
    assert_equal_groups(groups[69], group_at(table, 69))


def test_stream_that_cannot_be_deleted_does_not_fail_the_step(tmp_path: Path) -> None:
    def unlink(path: Path, missing_ok: bool) -> None:
        if path.exists():
            raise PermissionError(path)

    log = GroupLogWriter(str(tmp_path), 0)
    log.append_all(0, make_group(0))
    with patch.object(Path, "unlink", unlink):
        assert close(log, 0, [make_group(0)]).is_file()
    assert ids(GroupLogWriter(str(tmp_path), 1)) == [0]
