"""An in-memory index that lets `quorum inspect` list, filter and sort a run's groups.

A group is one prompt with the completions that were sampled for it in one step. The index holds a few summary values
per group and no completion texts, so long completions do not make it larger.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import islice
from os.path import commonprefix
from pathlib import Path
from string import ascii_letters, digits
from typing import Annotated, Any, Literal, get_args
from urllib.parse import urlencode

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from quorum.configs.validation import describe
from quorum.data.ground_truth.answer_kinds import AnswerKind, answer_kind
from quorum.orchestration.monitoring.vote_metrics import is_revealed, own_lead, tied_chances
from quorum.orchestration.records.group_table import (
    GroupFile,
    closed_files,
    count_groups,
    list_group_files,
    read_file,
    row_groups,
)
from quorum.orchestration.records.jsonl import Row, RowTail, stream_rows, supersession
from quorum.orchestration.records.label_history import LabelHistory
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_questions import RunQuestions
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.step_ranges import parse_steps
from quorum.voting.ineligible import majority_cluster
from quorum.voting.resolve import winning_answers

from ...errors import DataError, QuorumError
from ...types import Role

MAX_LABEL_CHARACTERS = 200
"""Pseudo-labels are truncated to this length in the index. A prompt's detail page shows the full label."""
PROMPT_CHARACTERS = 90
PAGE_SIZE = 50
STEPS_AT_ONCE = 20
AUDIT_ROWS_AT_ONCE = 20_000
"""The most steps and scores that one part of the indexing reads."""
QUICK_STEPS = 200
QUICK_GROUPS = 30_000
"""A run with more steps or groups than this shows its newest steps while the others are indexed."""
VERDICTS = {"right": 1, "wrong": 0, "tie": 2, "none": -1}
_SHOWN_PRECISION = 0.000501
"""The most by which an agreement differs from the percentage that the list shows."""
# One cache entry records which prompts of one file contain one search text. It takes one byte per prompt.
_SEARCH_CACHE_SIZE = 1 << 14
_SOURCE_COLUMNS = (
    *("group_id", "prompt_id", "data_source", "answers", "cluster", "sizes", "representatives", "ineligible"),
    *(
        "label_cluster",
        "pseudo_label",
        "agreement",
        "margin",
        "end_state",
        "provenance",
        "jury_provenance",
        "prompt_text",
        "question_hash",
        "completion_tokens",
    ),
)
SCHEMA = pa.schema(
    [
        ("step", pa.int32()),
        ("row", pa.int32()),
        ("group_id", pa.int64()),
        ("prompt_id", pa.string()),
        ("data_source", pa.string()),
        ("distinct", pa.int32()),
        ("agreement", pa.float32()),
        ("margin", pa.float32()),
        ("label", pa.string()),
        ("end_state", pa.string()),
        ("flipped", pa.bool_()),
        ("is_tied", pa.bool_()),
        ("question", pa.int64()),
    ]
)
"""The columns of the index, which has one row per group.

Evaluation groups have no stored vote result, so their agreement, margin and label are computed from their most common
answer. So are the agreement and margin of a tied vote and of a group with a given label.

`question` identifies a prompt's question within this process, in less memory than its `question_hash`.

The column `flipped` says whether a prompt's label has changed since the prompt last occurred. The column is null if
either occurrence has no label.
"""


class RunIndex:
    """Holds a run's indexes: one for its training completions, one for its evaluations, and so on. Not thread-safe."""

    def __init__(self, run: Path, name: str = "") -> None:
        self.run = run
        self.name = name or run.name
        self._roles: dict[Role, RoleIndex] = {}

    @property
    def roles(self) -> list[Role]:
        """The kinds of completions that the run has saved, such as training and evaluation. Training is first."""
        present = {file.role for file in list_group_files(self.run) if file.is_closed}
        return [role for role in Role if role in present]

    def of(self, role: Role) -> RoleIndex:
        """Refresh and return the index for one kind of completions, such as training or evaluation."""
        index = self._roles.setdefault(role, RoleIndex(self.run, role))
        index.refresh()
        return index

    def compared_steps(self, role: Role) -> tuple[int, int]:
        """Return the steps of the baseline and of the judged model, whether or not their files can be read."""
        with suppress(QuorumError):  # The viewer also opens a run that has lost its configuration.
            return RunReader(self.run).compared_steps()
        steps = closed_files(self.run, role)
        return min(steps, default=0), max(steps, default=0)

    def newest(self, role: Role) -> RoleIndex | None:
        """Return an index of enough of the newest steps to fill a page, or None if the whole index is nearly ready."""
        files = closed_files(self.run, role)
        num_indexed = len(self._roles[role].files) if role in self._roles else 0
        num_left = len(files) - num_indexed
        if num_left <= STEPS_AT_ONCE:
            return None
        index = RoleIndex(self.run, role)
        index.add_newest(files)
        groups_per_step = len(index.table) / max(1, len(index.files))
        return index if num_left > QUICK_STEPS or num_left * groups_per_step > QUICK_GROUPS else None

    def index_part(self, role: Role) -> bool:
        """Index a limited number of steps and scores, and return whether there may be more."""
        return self._roles.setdefault(role, RoleIndex(self.run, role)).refresh(is_limited=True)


class RoleIndex:
    """A table with one summary row for each prompt in each finished step of a run.

    It covers one `role`, such as training or evaluation. Call `refresh` before reading it.
    """

    def __init__(self, run: Path, role: Role) -> None:
        self.run, self.role = run, role
        self._audit = run / "audit" / "prompts.jsonl"
        self._tail = RowTail(self._audit)
        # {(step, rollback count, restart count): {group ID: whether the majority answer is correct}}. Group IDs are
        # used because one prompt can occur twice in a step. If a group was scored twice, the later result is kept.
        self._verdicts: dict[tuple[int, ...], dict[int, bool]] = {}
        self._questions = RunQuestions(run, role)
        self._reset()

    def _reset(self) -> None:
        self.files: dict[int, GroupFile] = {}
        """Maps each step, in order, to the file with its completions. A repeated step maps to its latest file."""
        self.problems: dict[Path, str] = {}
        """Maps each unreadable file to its error message. These files are not indexed."""
        self.table = SCHEMA.empty_table()
        """One summary row per prompt and step, ordered by step and then by position in the step's file."""
        self._history = LabelHistory()
        self._tokens: dict[int, np.ndarray] = {}
        self._unread: list[GroupFile] = []

    @cached_property
    def has_short_answers(self) -> bool:
        """Whether the run expects only short answers, such as numbers or formulas, rather than JSON, SQL or free text.

        The value is True if the run's configuration cannot be read.
        """
        try:
            config = stored_config(self.run)
        except QuorumError:
            return True
        sources = (*config.data.train, *config.evaluation.data)
        return all(answer_kind(config.voting, source.extractor) is AnswerKind.SHORT for source in sources)

    def refresh(self, *, is_limited: bool = False) -> bool:
        """Add the steps and ground-truth scores that the run has saved since the last call to the index.

        The index is rebuilt from scratch if a step was repeated or arrived out of order. With `is_limited`, only a part
        is read. Return whether there may be more to read.
        """
        num_scores = self._add_scores(islice(self._tail.new(), AUDIT_ROWS_AT_ONCE if is_limited else None))
        if not is_limited or not self._unread:  # Listing the files for every part would take quadratic time.
            self._unread = self._find_unread()
        count = STEPS_AT_ONCE if is_limited else len(self._unread)
        part, self._unread = self._unread[:count], self._unread[count:]
        self._add_files(part)
        if not self._unread:
            self.table = self.table.combine_chunks()
        return is_limited and (bool(self._unread) or num_scores == AUDIT_ROWS_AT_ONCE)

    def _find_unread(self) -> list[GroupFile]:
        """Return the files that the index lacks. Empty the index first if they do not continue it."""
        files = closed_files(self.run, self.role)
        new = [file for step, file in files.items() if self.files.get(step) != file and file.path not in self.problems]
        if any(files.get(step) != file for step, file in self.files.items()) or (
            new and self.files and new[0].step < max(self.files)
        ):
            self._reset()
            return [*files.values()]
        return new

    def add_newest(self, files: Mapping[int, GroupFile]) -> None:
        """Fill a new index with the last of `files` that fill a page. It cannot show label flips from earlier steps."""
        newest: list[GroupFile] = []
        num_groups = 0
        for file in reversed([*files.values()]):
            if num_groups >= PAGE_SIZE:
                break
            newest.insert(0, file)
            with suppress(DataError):  # `_add_files` reports the file.
                num_groups += count_groups(file.path)
            self._add_scores(stream_rows(self._audit, f'"step": {file.step},'))
        self._add_files(newest)

    def _add_scores(self, rows: Iterable[Row]) -> int:
        """Remember the verdicts among these rows of `audit/prompts.jsonl`, and return the number of rows."""
        count = 0
        for row in rows:
            count += 1
            if own := self._own_scores(row):
                self._verdicts.setdefault((row["step"], *supersession(row)), {})[row["group_id"]] = own["is_correct"]
        return count

    def _own_scores(self, row: Row) -> Row:
        """Return the scores of this role in a row of the audit, or {}. Greedy scores are in the evaluation's row."""
        if self.role is Role.GREEDY and "greedy_correct" in row:
            is_correct = row["greedy_correct"]
            return {"reference": row["reference"], "is_correct": is_correct, "average_accuracy": float(is_correct)}
        return row if row["role"] == self.role.value else {}

    def _add_files(self, files: Sequence[GroupFile]) -> None:
        parts = [self.table]
        for file in files:
            try:
                read = read_file(file.path, _SOURCE_COLUMNS)
            except DataError as error:
                self.problems[file.path] = str(error)
                continue
            if not read["completion_tokens"].null_count:
                self._tokens[file.step] = _list_means(read["completion_tokens"].combine_chunks())
            groups = read.drop_columns("completion_tokens").to_pylist()
            rows = [self._row(values) | {"step": file.step, "row": number} for number, values in enumerate(groups)]
            parts.append(pa.Table.from_pylist(rows, schema=SCHEMA))
            self.files[file.step] = file
        self.table = pa.concat_tables(parts)

    def _row(self, values: dict[str, Any]) -> dict[str, Any]:
        sizes, answers = values["sizes"] or [], values["answers"] or []
        cluster, label = values["label_cluster"], values["pseudo_label"]
        agreement, margin = values["agreement"], values["margin"]
        is_tied = bool(sizes and tied_chances(values))
        if sizes and answers:
            if agreement is None:
                cluster = majority_cluster(sizes, values["representatives"], values["ineligible"])
                label = None if cluster is None else values["representatives"][cluster]
            is_given = is_revealed(values["provenance"], values["jury_provenance"])
            if agreement is None or is_given or (is_tied and label is None):
                agreement, margin = own_lead(sizes, len(answers))
        winners = winning_answers(answers, values["cluster"] or [], -1 if cluster is None else cluster)
        return {
            **{name: values[name] for name in ("group_id", "prompt_id", "data_source", "end_state")},
            "distinct": sum(size > 0 for size in sizes),  # Clusters that hold only external votes have size 0.
            "agreement": agreement,
            "margin": margin,
            "label": None if label is None else label[:MAX_LABEL_CHARACTERS],
            "flipped": self._history.visit(values["prompt_id"], winners, label),
            "is_tied": is_tied,
            "question": hash(self._questions.of(values)),
        }

    def verdict(self, row: Row) -> int:
        """Return the value in `VERDICTS` for a prompt's majority answer. `row` is the prompt's row in `self.table`."""
        if row["is_tied"]:
            return VERDICTS["tie"]
        file = self.files[row["step"]]
        return int(self._verdicts.get((file.step, file.branch, file.incarnation), {}).get(row["group_id"], -1))

    def audited(self, row: Row) -> Row:
        """Return how a prompt's completions scored against the ground truth, or {} if they have not been scored.

        `row` is the prompt's row in `self.table`. The result is from the matching line of `audit/prompts.jsonl`.
        """
        file = self.files[row["step"]]
        wanted = {
            "step": file.step,
            "branch": file.branch,
            "incarnation": file.incarnation,
            "group_id": row["group_id"],
        }
        rows = (one for one in stream_rows(self._audit, row["prompt_id"]) if wanted.items() <= one.items())
        scores = [own for own in map(self._own_scores, rows) if own]
        return scores[-1] if scores else {}

    def tokens(self, step: int) -> np.ndarray:
        """Return the mean completion length in tokens for each row of a step's file, or NaN for a row without any.

        The tokens are counted if the file lacks the column `completion_tokens`.
        """
        if step not in self._tokens:
            parts = row_groups(self.files[step].path, ("completions.token_ids",))
            self._tokens[step] = np.concatenate([_list_means(_count_tokens(rows)) for rows in parts])
        return self._tokens[step]

    def prompts(self, step: int, rows: Sequence[int]) -> list[str]:
        """Return previews of some of a step's prompts. `rows` are their row numbers in the step's file.

        Raises DataError if the file is unreadable.
        """
        column = read_file(self.files[step].path, ("prompt_text",))["prompt_text"]
        shown = previews([text or "" for text in column.to_pylist()])
        return [shown[row] for row in rows]

    def find(self, step: int, group_id: int) -> int | None:
        """Return the row number of a group in `table`, or None if it is not there."""
        is_it = (self.table["step"].to_numpy() == step) & (self.table["group_id"].to_numpy() == group_id)
        places = np.flatnonzero(is_it)
        return int(places[-1]) if len(places) else None

    @property
    def open_steps(self) -> list[int]:
        """The steps that began saving completions but have not finished, because they are running or were killed."""
        running = {file.step for file in list_group_files(self.run, self.role) if not file.is_closed}
        return sorted(running - self.files.keys())


def previews(prompts: Sequence[str]) -> list[str]:
    """Shorten long prompts to the part in which they differ, because a chat template makes their starts identical."""
    if len(set(prompts)) < 2 or max(map(len, prompts)) <= PROMPT_CHARACTERS:
        return [text[-PROMPT_CHARACTERS:] for text in prompts]
    word_characters = ascii_letters + digits
    start = len(commonprefix(prompts).rstrip(word_characters))
    end = len(commonprefix([text[start:][::-1] for text in prompts]).rstrip(word_characters))
    return [text[start : len(text) - end][:PROMPT_CHARACTERS] or text[-PROMPT_CHARACTERS:] for text in prompts]


def _count_tokens(rows: pa.Table) -> pa.ListArray:
    """Return the length of each completion in tokens, as one list per row."""
    groups = rows["completions"].combine_chunks()
    return pa.ListArray.from_arrays(groups.offsets, pc.list_value_length(groups.values.field("token_ids")))


def _list_means(lists: pa.ListArray) -> np.ndarray:
    """Return the mean of each list, or NaN for an empty list."""
    counts = pc.list_value_length(lists).to_numpy()
    sums = np.bincount(np.repeat(np.arange(len(lists)), counts), lists.flatten().to_numpy(), len(lists))
    return np.divide(sums, counts, out=np.full(len(lists), np.nan), where=counts > 0)


def _step_slices(steps: np.ndarray, mask: np.ndarray) -> dict[int, slice]:
    """Return the rows of each step that has a row in `mask`. `steps` is the index's sorted column of that name."""
    wanted = np.unique(steps[mask])
    starts, ends = np.searchsorted(steps, wanted, "left"), np.searchsorted(steps, wanted, "right")
    return dict(zip(wanted.tolist(), map(slice, starts, ends), strict=True))


def _token_column(index: RoleIndex, mask: np.ndarray) -> np.ndarray:
    """Return the mean completion length for each row of the index. Steps without a row in `mask` are left as NaN."""
    column = np.full(len(mask), np.nan)
    for step, rows in _step_slices(index.table["step"].to_numpy(), mask).items():
        column[rows] = index.tokens(step)
    return column


@lru_cache(maxsize=_SEARCH_CACHE_SIZE)
def prompts_with(path: Path, text: str) -> np.ndarray:
    """Search the prompts in one step's Parquet file for `text`, ignoring case. Return one boolean per row.

    Raises:
        DataError: the file cannot be read.
    """
    found = pc.match_substring(read_file(path, ("prompt_text",))["prompt_text"], text, ignore_case=True)
    return np.asarray(pc.fill_null(found, False).to_numpy(), dtype=bool)


# ---- The filters and the sort order of the group list, as given in the query string

Order = Literal["step", "agreement", "margin", "distinct", "tokens", "group_id"]
ORDERS: tuple[str, ...] = get_args(Order)


def _validate_steps(text: str) -> str:
    parse_steps(text)
    return text


def _without_percent_sign(value: Any) -> Any:
    return value.removesuffix("%").strip() if isinstance(value, str) else value


Percent = Annotated[float | None, Field(ge=0, le=100), BeforeValidator(_without_percent_sign)]


class Selection(BaseModel):
    """The filters, sort order and page number of the viewer's list of prompts. Empty filters match everything."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    role: Role = Role.TRAIN
    steps: Annotated[str, AfterValidator(_validate_steps)] = ""
    """A step or a range of steps, such as `7` or `10..20`."""
    low: Percent = None
    """Show only prompts whose completions reach at least this agreement, in percent."""
    high: Percent = None
    verdict: Literal["", "right", "wrong", "tie", "none"] = ""
    """Show only prompts whose majority answer is `right`, `wrong` or a `tie`. `none` shows the unscored ones."""
    flipped: Literal["", "yes", "no"] = ""
    state: str = ""
    source: str = ""
    text: str = ""
    """Text that the prompt must contain, ignoring case."""
    sort: Order = "step"
    order: Literal["up", "down"] = "down"
    page: Annotated[int, Field(ge=1, lt=10**9)] = 1

    @classmethod
    def parse(cls, query: Mapping[str, str]) -> Selection:
        """Build a selection from query-string parameters. Empty values are ignored.

        Raises:
            ConfigError, DataError: a parameter is unknown or its value is invalid.
        """
        if unknown := sorted(query.keys() - cls.model_fields.keys()):
            raise DataError(f"Unknown filter: {unknown[0]}. The filters are: {', '.join(cls.model_fields)}.")
        try:
            return cls.model_validate({name: value.strip() for name, value in query.items() if value.strip()})
        except ValidationError as error:
            if name := next((one["loc"][0] for one in error.errors() if one["loc"][0] in ("low", "high")), None):
                raise DataError(f"Invalid agreement {query[str(name)]!r}. Give a percentage from 0 to 100.") from error
            raise DataError("; ".join(describe(error, root=None))) from error

    def url(self, **changes: Any) -> str:
        """Return the URL of the list page for this selection, with `changes` applied, as in `url(page=2)`.

        Fields with default values are omitted from the URL.
        """
        query = self.model_copy(update=changes).query
        return f"./?{query}" if query else "./"

    @property
    def query(self) -> str:
        """The query string of the fields that differ from their defaults."""
        return urlencode(self.model_dump(mode="json", exclude_defaults=True))

    def places(self, index: RoleIndex) -> np.ndarray:
        """Apply the filters and the sort order to `index.table`, and return the numbers of the matching rows.

        Rows without a value for the sort key come last, and ties keep their step order.

        Raises:
            DataError: a step's file cannot be read.
        """
        table = index.table
        steps, agreement = table["step"].to_numpy(), table["agreement"].to_numpy()
        mask = np.ones(len(table), dtype=bool)
        if self.steps:
            wanted = parse_steps(self.steps)
            mask &= (steps >= wanted.start) & (steps < wanted.stop)
        if self.low is not None:
            mask &= agreement >= self.low / 100 - _SHOWN_PRECISION
        if self.high is not None:
            mask &= agreement <= self.high / 100 + _SHOWN_PRECISION
        if self.verdict:
            verdicts = [index.verdict(row) for row in table.select(["step", "group_id", "is_tied"]).to_pylist()]
            mask &= np.array(verdicts, dtype=np.int8) == VERDICTS[self.verdict]
        if self.verdict == "wrong":  # A group without any answer has no majority answer.
            mask &= table["distinct"].to_numpy() > 0
        for name, value in {"end_state": self.state, "data_source": self.source, "flipped": self.flipped}.items():
            if value:
                same = pc.equal(table[name], value == "yes" if name == "flipped" else value)
                mask &= pc.fill_null(same, False).to_numpy().astype(bool)
        if self.text:
            for step, rows in _step_slices(steps, mask).items():
                mask[rows] &= prompts_with(index.files[step].path, self.text)
        places = np.flatnonzero(mask)
        column = _token_column(index, mask) if self.sort == "tokens" else table[self.sort].to_numpy()
        values = column[places].astype(np.float64)
        keys = -values if self.order == "down" else values
        return places[np.argsort(np.where(np.isnan(keys), np.inf, keys), kind="stable")]
