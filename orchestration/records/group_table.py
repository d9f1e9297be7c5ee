"""Converts rollout groups (one prompt's completions each) to and from Arrow tables, and reads their files.

A "closed" file is the Parquet file of a completed step. A "running" file is the write-ahead log of a step in progress.
Tokens and log-probabilities round-trip bit for bit. This module needs only pyarrow and numpy.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, get_args

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from quorum.errors import DataError, StorageError
from quorum.migration import migrated_groups
from quorum.types import (
    Completion,
    EndState,
    FinishReason,
    GroupKey,
    Observation,
    Outcome,
    Resolution,
    Role,
    RolloutGroup,
    ScoreReceipt,
    Tally,
    TermValues,
    VersionSpan,
)

from .jsonl import as_fields
from .observation_column import OBSERVATION, read_observation, stored_observations, stored_values
from .remote_groups import group_file_names, open_group_file
from .rollbacks import Rollbacks
from .run_end import final_step

ARROW_BYTES = (1 << 31) - 1
"""Maximum size in bytes of one column of an Arrow record batch, which uses 32-bit offsets."""
RECORD_BYTES = 1 << 30
"""The size limit in bytes for the completions in one Arrow record batch. A batch of one prompt may be larger."""
FINISH_REASONS: tuple[str, ...] = get_args(FinishReason)
_GROUP_FIELDS = ("group_id", "prompt_id", "branch", "role", "data_source", "prompt_text", "attempts", "question_hash")


def _list_of(value_type: pa.DataType) -> pa.ListType:
    return pa.list_(pa.field("element", value_type))


SPAN = pa.struct([("version", pa.int64()), ("start", pa.int32())])
COMPLETION = pa.struct(
    [
        ("index", pa.int32()),
        ("text", pa.string()),
        ("token_ids", _list_of(pa.int32())),
        ("rollout_logprobs", _list_of(pa.float32())),
        ("finish_reason", pa.string()),
        ("spans", _list_of(SPAN)),
    ]
)
TERM = pa.struct([("name", pa.string()), ("label", pa.string()), ("values", _list_of(pa.float64()))])
VOTE_FIELDS = [
    ("answers", _list_of(pa.string())),
    ("outcomes", _list_of(pa.string())),
    ("cluster", _list_of(pa.int32())),
    ("sizes", _list_of(pa.int32())),
    ("representatives", _list_of(pa.string())),
    ("num_intransitive_merges", pa.int32()),
    ("num_undecided_pairs", pa.int32()),
    ("weights", _list_of(pa.float64())),
    ("entropies", _list_of(pa.float64())),
    ("self_certainties", _list_of(pa.float64())),
    ("similarities", _list_of(pa.float64())),
    ("jury", _list_of(pa.int32())),
    ("jury_provenance", pa.string()),
    ("terms", _list_of(TERM)),
    ("ineligible", _list_of(pa.string())),
    ("jury_ineligible", _list_of(pa.string())),
    ("label_cluster", pa.int32()),
    ("pseudo_label", pa.string()),
    ("provenance", pa.string()),
    ("agreement", pa.float64()),
    ("margin", pa.float64()),
    ("rewards", _list_of(pa.float32())),
    ("train_mask", _list_of(pa.bool_())),
    ("kl_mask", pa.bool_()),
    ("is_paid", pa.bool_()),
    ("num_unjudged", pa.int32()),
    ("weight", pa.float64()),
    ("penalty", pa.float64()),
    ("end_state", pa.string()),
]
"""The table columns that hold a prompt's vote results and rewards. They are null until those have been computed."""
_TALLY_FIELDS = (
    *("answers", "outcomes", "cluster", "sizes", "representatives", "num_intransitive_merges", "num_undecided_pairs"),
    *("similarities", "ineligible", "jury_ineligible"),
    *("weights", "entropies", "self_certainties", "jury", "jury_provenance", "terms"),
)
_RESOLUTION_FIELDS = ("label_cluster", "pseudo_label", "provenance", "agreement", "margin", "is_paid")
# The fields of a group's reward result that are stored in table columns of the same name.
_REWARD_FIELDS = ("rewards", "kl_mask", "num_unjudged", "weight", "penalty")
GROUP_SCHEMA = pa.schema(
    [
        ("step", pa.int64()),
        ("branch", pa.int32()),
        ("incarnation", pa.int32()),
        ("role", pa.string()),
        ("group_id", pa.int64()),
        ("prompt_id", pa.string()),
        ("data_source", pa.string()),
        ("prompt_text", pa.string()),
        ("prompt_token_ids", _list_of(pa.int32())),
        ("attempts", pa.int32()),
        ("completions", _list_of(COMPLETION)),
        *VOTE_FIELDS,
        ("loss_weight", pa.float64()),
        ("observations", _list_of(_list_of(OBSERVATION))),
        ("tool_values", _list_of(pa.string())),
        ("round", pa.int32()),
        ("completion_tokens", _list_of(pa.int32())),
        ("question_hash", pa.string()),
    ],
    metadata={"quorum.groups": "2"},
)


@dataclass(frozen=True, slots=True)
class StepRecord:
    """The votes, rewards and final outcome for one prompt's completions, as stored when the step ends."""

    key: GroupKey
    tally: Tally | None = None
    resolution: Resolution | None = None
    end_state: EndState | None = None
    receipt: ScoreReceipt | None = None
    """The group's rewards, or None if it received none."""
    loss_weight: float | None = None
    """The factor that adaptive sampling put on the group's loss, or None if adaptive sampling is off."""
    round: int | None = None
    """The step's round of generation that took the group, from 0, or None if the vote rule does not depend on it."""


class GroupFile(NamedTuple):
    """A file of stored completions in a run's `groups/` directory, with the details that its name encodes.

    `branch` counts rollbacks and `incarnation` counts restarts. `is_closed` is True for the Parquet file of a finished
    step, and False for a write-ahead log.

    Files sort by step. If a restart or rollback repeated a step, the newer file sorts after the older one.
    """

    step: int
    branch: int
    incarnation: int
    role: Role
    is_closed: bool
    path: Path


_FILE_NAME = re.compile(
    r"(?:(?P<role>[a-z]+)-)?step-(?P<step>\d+)\.b(?P<branch>\d+)\.i(?P<incarnation>\d+)\."
    r"(?P<kind>parquet|running(?:-\d+)?\.arrow)"
)


def file_stem(step: int, branch: int, incarnation: int, role: Role) -> str:
    """Return the name, without extension, of a file that stores one step's completions: `step-000123.b00.i00`.

    `b` precedes `branch`, the number of rollbacks. `i` precedes `incarnation`, the number of restarts of any kind. Any
    role other than training adds a prefix, as in `eval-step-000123.b00.i00`.
    """
    prefix = "" if role is Role.TRAIN else f"{role.value}-"
    return f"{prefix}step-{step:06d}.b{branch:02d}.i{incarnation:02d}"


def list_group_files(run_dir: str | Path, role: Role | None = None) -> list[GroupFile]:
    """List the files in which a run stores its completions, sorted by step.

    Both Parquet files and write-ahead logs are listed, including those that only the remote copy holds. `role` limits
    the list to one kind of completions, such as training or evaluation.
    """
    folder = Path(run_dir) / "groups"
    files = (parse_file_name(folder / name) for name in group_file_names(Path(run_dir)))
    return sorted(file for file in files if file is not None and (role is None or file.role is role))


def parse_file_name(path: Path) -> GroupFile | None:
    """Return the details that a group file's name encodes, or None for any other name."""
    match = _FILE_NAME.fullmatch(path.name)
    if match is None or (match["role"] and match["role"] not in set(Role)):
        return None
    step, branch, incarnation = (int(match[name]) for name in ("step", "branch", "incarnation"))
    return GroupFile(step, branch, incarnation, Role(match["role"] or Role.TRAIN), match["kind"] == "parquet", path)


class ClosedFiles:
    """Finds the Parquet files of completed steps as they appear, and tracks which of them are obsolete."""

    def __init__(self, run_dir: str | Path) -> None:
        self._folder = Path(run_dir) / "groups"
        self._seen: set[str] = set()
        self._newest: dict[tuple[Role, int], GroupFile] = {}
        self._begins: dict[Role, dict[int, int]] = {}

    def find_new(self) -> list[GroupFile]:
        """Return the files that have appeared since the previous call, in sorted order."""
        names = group_file_names(self._folder.parent)
        new = [name for name in names if name not in self._seen and name.endswith(".parquet")]
        self._seen.update(new)
        found = sorted(file for name in new if (file := parse_file_name(self._folder / name)) is not None)
        for file in found:
            begins = self._begins.setdefault(file.role, {})
            begins[file.branch] = min(file.step, begins.get(file.branch, file.step))
            self._newest[file.role, file.step] = max(file, self._newest.get((file.role, file.step), file))
        return found

    def is_current(self, file: GroupFile) -> bool:
        """Return whether a file is still part of the run, judging by the files found so far.

        A file becomes obsolete when a restart repeats its step, or when the run rolls back to that step or an earlier
        one.
        """
        later = (begin for branch, begin in self._begins[file.role].items() if branch > file.branch)
        return self._newest[file.role, file.step] == file and not any(begin <= file.step for begin in later)


def closed_files(run_dir: str | Path, role: Role = Role.TRAIN) -> dict[int, GroupFile]:
    """Return each completed step's Parquet file in step order, without files made obsolete by a restart or rollback."""
    files, rollbacks = ClosedFiles(run_dir), Rollbacks(run_dir, final_step(run_dir))
    current = (file for file in files.find_new() if file.role is role and files.is_current(file))
    return {file.step: file for file in current if rollbacks.keep(file.step, file.branch, role, file.incarnation)}


def row_groups(path: Path, columns: Sequence[str] = (), row: int | None = None) -> Iterator[pa.Table]:
    """Yield the contents of a step's Parquet file, one Parquet row group at a time.

    Reading in pieces is necessary because a file can exceed Arrow's limit of 2 GiB per nested column. This function
    avoids `pyarrow.dataset`, which decodes all fields of the completions even if only one is requested.

    Args:
        columns: the GROUP_SCHEMA columns to read, by default all. A name such as `completions.text` selects one field
            of the completions. Columns that the file lacks are null.
        row: the index of a single row to read, or None for all rows.

    Raises:
        DataError: the file cannot be read.
    """
    names = list(dict.fromkeys(name.partition(".")[0] for name in columns)) or GROUP_SCHEMA.names
    try:
        with open_group_file(path) as source, pq.ParquetFile(source) as file:
            there = set(file.schema_arrow.names)
            if "completions" in names and "completions" not in there:
                raise KeyError("it has no completions")
            read = [name.replace(".", ".list.element.") for name in columns or names if name.partition(".")[0] in there]
            first = 0
            for number in range(file.num_row_groups):
                first, begin = first + file.metadata.row_group(number).num_rows, first
                if row is not None and not begin <= row < first:
                    continue
                rows = file.read_row_group(number, read, use_threads=not columns)
                rows = with_columns(rows, names)
                rows = rows if columns else rows.cast(GROUP_SCHEMA)
                yield rows if row is None else rows.slice(row - begin, 1)
    except (OSError, pa.ArrowException, ValueError, KeyError) as error:
        raise DataError(
            f"{path} cannot be read as a group file ({error}). Check the path, or restore the file."
        ) from error


def count_groups(path: Path) -> int:
    """Return the number of groups in a step's Parquet file. Raise DataError if it cannot be read."""
    return sum(map(len, row_groups(path, ["group_id"])))


def with_columns(rows: Any, names: Sequence[str]) -> Any:
    """Select the named columns of a table or record batch. Columns that it lacks are null."""
    return migrated_groups(rows, map(GROUP_SCHEMA.field, names)).select(names)


def read_file(path: Path, columns: Sequence[str] = (), row: int | None = None) -> pa.Table:
    """Read a step's Parquet file into one table. The arguments are those of `row_groups`."""
    parts = list(row_groups(path, columns, row))
    return pa.concat_tables(parts) if parts else GROUP_SCHEMA.empty_table()


def read_groups(run_dir: str | Path, step: int | None = None, role: Role = Role.TRAIN) -> pa.Table:
    """Read a run's stored completions, votes and rewards as a table with one row per prompt and step.

    Steps that are unfinished, or that a restart or rollback has replaced, are left out.

    Args:
        step: the step to read, or None for all steps.

    Returns:
        A table with GROUP_SCHEMA, ordered by step and then as written. It is empty if no step has completed.

    Raises:
        DataError: a file cannot be read.
    """
    tables = [read_file(file.path) for number, file in closed_files(run_dir, role).items() if step in (None, number)]
    return pa.concat_tables(tables) if tables else GROUP_SCHEMA.empty_table()


def _array(values: Any, kind: pa.DataType) -> pa.Array:
    """Build an Arrow array from `values`, replacing lone surrogates, which UTF-8 cannot encode, with question marks.

    `kind` is the array's Arrow type.
    """
    try:
        return pa.array(values, kind)
    except UnicodeEncodeError:
        return pa.array(_replace_surrogates(values), kind)


def _replace_surrogates(value: Any) -> Any:
    if isinstance(value, str):
        return value.encode("utf-8", "replace").decode("utf-8")
    return tuple(map(_replace_surrogates, value)) if isinstance(value, (list, tuple)) else value


def _lists(arrays: Sequence[np.ndarray], dtype: type[np.generic]) -> pa.ListArray:
    offsets = np.zeros(len(arrays) + 1, dtype=np.int32)
    np.cumsum([len(array) for array in arrays], out=offsets[1:])
    flat = np.concatenate(arrays).astype(dtype, copy=False) if arrays else np.empty(0, dtype)
    value_type = pa.from_numpy_dtype(np.dtype(dtype))
    return pa.ListArray.from_arrays(pa.array(offsets), pa.array(flat), type=_list_of(value_type))


def _completions(groups: Sequence[RolloutGroup]) -> pa.ListArray:
    offsets = np.zeros(len(groups) + 1, dtype=np.int32)
    np.cumsum([len(group.completions) for group in groups], out=offsets[1:])
    flat = [completion for group in groups for completion in group.completions]
    columns = [
        pa.array([completion.index for completion in flat], pa.int32()),
        _array([completion.text for completion in flat], pa.string()),
        _lists([completion.token_ids for completion in flat], np.int32),
        _lists([completion.rollout_logprobs for completion in flat], np.float32),
        pa.array([completion.finish_reason for completion in flat], pa.string()),
        pa.array([[span._asdict() for span in completion.spans] for completion in flat], _list_of(SPAN)),
    ]
    structs = pa.StructArray.from_arrays(columns, fields=list(COMPLETION))
    return pa.ListArray.from_arrays(pa.array(offsets), structs, type=_list_of(COMPLETION))


def _row(step: int, incarnation: int, record: StepRecord) -> dict[str, Any]:
    """Return the table row for one prompt's votes and rewards, by column name, without the prompt or completions.

    `incarnation` is the number of times that the run has been restarted.
    """
    row: dict[str, Any] = {"step": step, "incarnation": incarnation, **record.key._asdict()}
    row |= {"end_state": record.end_state, "loss_weight": record.loss_weight, "round": record.round}
    parts = (record.tally, _TALLY_FIELDS), (record.resolution, _RESOLUTION_FIELDS), (record.receipt, _REWARD_FIELDS)
    row |= {name: getattr(part, name) for part, names in parts if part is not None for name in names}
    return row if record.receipt is None else row | {"train_mask": record.receipt.trained}


def record_slices(groups: Sequence[RolloutGroup], most: int) -> Iterator[slice]:
    """Split `groups` into consecutive slices that each fit in one Arrow record batch.

    A slice has at most `most` groups and at most `RECORD_BYTES` of text or tokens. A larger group gets its own slice.

    Raises:
        StorageError: a single group exceeds Arrow's size limit.
    """
    start = held = 0
    for index, group in enumerate(groups):
        size = sum(_size_of(completion) for completion in group.completions)
        if size > ARROW_BYTES:
            raise StorageError(
                f"One prompt (group {group.group_id}) has {size / 2**30:.1f} GiB of completions, but at most 2 GiB "
                "can be stored. Lower rollout.completions_per_prompt or rollout.max_completion_tokens."
            )
        if index > start and (held + size > RECORD_BYTES or index - start == most):
            yield slice(start, index)
            start, held = index, 0
        held += size
    if groups:
        yield slice(start, len(groups))


def _size_of(completion: Completion) -> int:
    """Return the size in bytes of a completion's text or of its token IDs, whichever is larger."""
    text, token_bytes = completion.text, completion.token_ids.nbytes
    for seen in completion.observations:
        text += (
            seen.turn_text + seen.text + "".join(one.arguments + one.output + (one.value or "") for one in seen.results)
        )
        token_bytes += seen.token_ids.nbytes
    return max(len(text) if text.isascii() else len(text.encode("utf-8", "replace")), token_bytes)


def to_batch(
    step: int, incarnation: int, groups: Sequence[RolloutGroup], records: Sequence[StepRecord] = ()
) -> pa.RecordBatch:
    """Convert one step's completions to an Arrow record batch with one row per prompt.

    `incarnation` is the number of times that the run has been restarted.

    `records` holds each group's vote and outcome. Leave it empty for the write-ahead log, which is written before
    voting.

    Raises:
        ValueError: a record's key does not match its group.
    """
    records = records or [StepRecord(group.key) for group in groups]
    rows = []
    for group, record in zip(groups, records, strict=True):
        if group.key != record.key:
            raise ValueError(
                f"The record of group {tuple(record.key)} was paired with group {tuple(group.key)}. "
                "Pass the records in the same order as the groups."
            )
        own = {name: getattr(group, name) for name in _GROUP_FIELDS}
        own |= {"observations": stored_observations(group), "tool_values": stored_values(group)}
        own["completion_tokens"] = [len(completion.token_ids) for completion in group.completions]
        rows.append(_row(step, incarnation, record) | own)
    large = {
        "prompt_token_ids": _lists([group.prompt_token_ids for group in groups], np.int32),
        "completions": _completions(groups),
    }
    return _batch(rows, large)


def _batch(rows: Sequence[Mapping[str, Any]], large: Mapping[str, pa.Array]) -> pa.RecordBatch:
    """Build a record batch with GROUP_SCHEMA.

    `large` holds the columns that are already Arrow arrays. All other columns are built from the values in `rows`.
    """
    arrays = [
        large[field.name] if field.name in large else _array([row.get(field.name) for row in rows], field.type)
        for field in GROUP_SCHEMA
    ]
    return pa.RecordBatch.from_arrays(arrays, schema=GROUP_SCHEMA)


def tally_batch(step: int, incarnation: int, tallies: Sequence[tuple[GroupKey, Tally]]) -> pa.RecordBatch:
    """Convert vote counts to rows for the write-ahead log, one row per prompt. The rows contain no completions.

    `incarnation` is the number of times that the run has been restarted.
    """
    return _batch([_row(step, incarnation, StepRecord(key, tally)) for key, tally in tallies], {})


def tally_at(rows: pa.Table | pa.RecordBatch, index: int) -> Tally | None:
    """Return the extracted answers and vote counts that are stored in row `index`, or None if the row has none."""
    held = {name: rows.column(name)[index].as_py() for name in ("group_id", *_TALLY_FIELDS)}
    if held["answers"] is None:
        return None
    held["outcomes"] = [Outcome(outcome) for outcome in held["outcomes"]]
    held["terms"] = [TermValues(**as_fields(term)) for term in held["terms"] or ()]
    # Fields that are null keep their default values.
    return Tally(**as_fields({name: value for name, value in held.items() if value is not None}))


def groups_of(rows: pa.Table | pa.RecordBatch) -> list[RolloutGroup]:
    """Convert stored rows back to rollout groups, with bit-identical tokens and log-probabilities.

    `rows` may have been read with only some fields of each completion. The fields `index`, `text` and `finish_reason`
    are required. Token IDs, log-probabilities, policy versions and observations are left empty if `rows` lacks them.

    Raises:
        DataError: a completion has a finish reason that this release does not know.
    """
    lists = _contiguous_column(rows, "completions")
    flat = lists.flatten()
    fields = {field.name: flat.field(field.name) for field in flat.type}
    reasons = fields["finish_reason"].to_pylist()
    if unknown := sorted(set(reasons) - set(FINISH_REASONS)):
        raise DataError(
            f"A group file has the unknown finish reason {unknown[0]!r}. Expected one of {FINISH_REASONS}. "
            "Read the run with the release of Quorum that wrote it."
        )
    spans = fields["spans"].to_pylist() if "spans" in fields else [()] * len(flat)
    tokens = _arrays(fields.get("token_ids"), len(flat), np.int32)
    logprobs = _arrays(fields.get("rollout_logprobs"), len(flat), np.float32)
    ends = lists.offsets.to_numpy() - lists.offsets[0].as_py()
    observations = _observations(rows, ends.tolist())
    plain = zip(fields["index"].to_pylist(), fields["text"].to_pylist(), reasons, spans, strict=True)
    completions = [
        Completion(
            index=index,
            token_ids=tokens[place],
            text=text,
            rollout_logprobs=logprobs[place],
            finish_reason=reason,
            spans=tuple(VersionSpan(**span) for span in own),
            observations=observations.get(place, ()),
        )
        for place, (index, text, reason, own) in enumerate(plain)
    ]
    names = rows.schema.names
    prompts = _arrays(
        _contiguous_column(rows, "prompt_token_ids") if "prompt_token_ids" in names else None, len(rows), np.int32
    )
    entries = rows.select([name for name in _GROUP_FIELDS if name in names]).to_pylist()
    return [
        RolloutGroup(
            **(values | {"role": Role(values["role"])}),
            prompt_token_ids=prompts[row],
            completions=tuple(completions[ends[row] : ends[row + 1]]),
        )
        for row, values in enumerate(entries)
    ]


def _observations(rows: pa.Table | pa.RecordBatch, starts: Sequence[int]) -> dict[int, tuple[Observation, ...]]:
    """Return the observations by completion. The completions of row i are numbered from `starts[i]`."""
    stored = rows.column("observations").to_pylist() if "observations" in rows.schema.names else []
    tool_values = with_columns(rows, ["tool_values"]).column(0)
    found = {}
    for row, group in enumerate(stored):
        values = iter(tool_values[row].as_py() or ())
        for place, own in enumerate(group or (), starts[row]):
            found[place] = tuple(read_observation(one, values) for one in own)
    return found


def _contiguous_column(rows: pa.Table | pa.RecordBatch, name: str) -> pa.Array:
    column = rows.column(name)
    return column.combine_chunks() if isinstance(column, pa.ChunkedArray) else column


def _arrays(lists: pa.ListArray | None, count: int, dtype: type[np.generic]) -> list[np.ndarray]:
    """Copy each Arrow list into a separate NumPy array. If `lists` is None, return `count` empty arrays."""
    if lists is None:
        return [np.empty(0, dtype)] * count
    values, offsets = lists.values.to_numpy(zero_copy_only=False), lists.offsets.to_numpy()
    return [np.array(values[start:end], dtype) for start, end in pairwise(offsets)]


def group_at(rows: pa.Table | pa.RecordBatch, index: int) -> RolloutGroup:
    """Return the prompt and completions that are stored in row `index`, as a `RolloutGroup`."""
    return groups_of(rows.slice(index, 1))[0]


def keys_of(rows: pa.Table | pa.RecordBatch) -> list[GroupKey]:
    """Return the key of each row's group: its rollback number, its role (such as training) and its group ID."""
    columns = (rows.column(name).to_pylist() for name in ("branch", "role", "group_id"))
    return [GroupKey(branch, Role(role), group_id) for branch, role, group_id in zip(*columns, strict=True)]
