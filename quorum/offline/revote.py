"""Reruns voting on stored rollouts with several rules and compares the results. It needs no model, Ray or torch.

Rules that extract and compare answers in the same way share that work. Rollouts are processed in chunks and the votes
are written to temporary files, so a long run does not have to fit in memory. Ground-truth answers are loaded only after
all votes are complete.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, fields, replace
from itertools import groupby
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from quorum.configs.load import load_config
from quorum.configs.schema import ColumnNames, DataSource, RunConfig, VotingSection
from quorum.configs.sections import changed
from quorum.configs.trust import run_of_config
from quorum.configs.yaml_text import YamlError, read_yaml
from quorum.data.ground_truth.references import References, load_references
from quorum.data.sources.columns import Row, row_key
from quorum.data.sources.declarations import DeclarationReader
from quorum.data.sources.identity import extractors_by_prompt, source_identities
from quorum.data.sources.rows import read_rows
from quorum.data.sources.voting_columns import columns_by_prompt, columns_to_read, encode_columns
from quorum.orchestration.monitoring.audit.audit_scores import reward_matches_correctness, score_rows
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.orchestration.records.group_table import (
    GROUP_SCHEMA,
    StepRecord,
    closed_files,
    count_groups,
    groups_of,
    row_groups,
    to_batch,
)
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.settings_log import has_settings
from quorum.voting.api import READING, VotedGroup, Voting, default_section
from quorum.voting.balance import check_batch_size
from quorum.voting.equivalence import make_equivalence
from quorum.voting.extract import extractor_of
from quorum.voting.extractors.tool_call import ToolCallOptions
from quorum.voting.inputs import check_tokens, group_of_texts
from quorum.voting.resolve import StepContext
from quorum.voting.rewards.rewards import summarize_scores
from quorum.voting.rules import NoveltyOptions, VoteRule, make_rule
from quorum.voting.rules import weigh as weigh_by_option
from quorum.voting.variants import variant

from ..errors import ConfigError, DataError, nearest
from ..types import Declarations, EndState, Outcome, Role, RolloutGroup, Tally, prompt_id_of
from ..utils.progress import track
from ..utils.storage import replacing, storage_errors

# ---- Reading rollouts from a run, from its group files or from a table of completions

ID_COLUMN, TEXTS_COLUMN = "prompt_id", "completions"
"""The column names in a user's table of completions. An optional `answer` column holds the ground truth."""
# Only these stored columns, and `_TOKENS` for some rules, can affect a vote.
_COLUMNS = (
    *("step", "branch", "role", "group_id", "prompt_id", "data_source", "prompt_text", "round"),
    *("completions.index", "completions.text", "completions.finish_reason", "observations", "tool_values"),
)
_TOKENS = ("completions.token_ids", "completions.rollout_logprobs")
PART_CHARACTERS, COMPLETION_CHARACTERS = 1 << 26, 1 << 11
"""The limits that split rollouts into chunks that fit in memory, both in characters.

A chunk holds about `PART_CHARACTERS` characters. Each completion counts as its text plus `COMPLETION_CHARACTERS`, which
allows for its other data. A step is never split across chunks.
"""


class PromptKey(NamedTuple):
    """Identifies a prompt whose ground-truth answer must be looked up."""

    prompt_id: str
    role: Role


class Rollout(NamedTuple):
    """One prompt's stored completions, with the metadata needed to repeat their vote."""

    step: int
    """The training step that generated the completions, or 0 if they come from a user's table.

    Prompts of the same step are voted on as one batch.
    """
    group: RolloutGroup
    extractor: str | None = None
    """The extractor that the dataset specifies for this prompt, or None to use the configured one."""
    round: int = 0
    """The step's round of generation that took the prompt, or 0 if the run did not store it."""


@dataclass(frozen=True, slots=True)
class StoredRollouts:
    """The location of stored rollouts and the configuration of their run. The rollouts are read on demand."""

    paths: tuple[Path, ...]
    """The files to read: either a run's Parquet files, one per step, or a single table supplied by the user."""
    is_table: bool
    config: RunConfig | None
    """The configuration of the run that produced the files, or None if it is unknown."""

    @property
    def section(self) -> VotingSection:
        """The voting settings that `quorum vote` starts from: those of the run, or the defaults if there is no run.

        Labels always come from the stored completions' own vote, because an external source such as a teacher cannot be
        queried again. Reward functions and the verifier are removed, so that only vote rules are compared.
        """
        voting = self.config.voting if self.config else VotingSection()
        return voting.model_copy(update={"labels": VotingSection().labels, "rewards": (), "verifier": None})

    @property
    def plugins(self) -> tuple[str, ...]:
        return self.config.run.plugins if self.config else ()

    def columns(self, choices: Sequence[RuleChoice] = ()) -> dict[str, dict[str, Any]]:
        """Return {prompt ID: {column: value}} for the data columns that the run or one of the rules needs."""
        # The run's own vote gets no further columns, so that it stays as it was in training.
        others = [one.section for one in choices if _reading(one.section) != _reading(self.section)]
        names = tuple(
            dict.fromkeys([*self.section.columns, *(name for one in others for name in _needed_columns(one))])
        )
        if not (self.is_table and names):
            return columns_by_prompt(self.config and changed(self.config, {"voting.columns": names}))
        source = _table_source(self.paths[0])
        rows = read_rows(source, columns_to_read(source, names) | {ID_COLUMN})
        return {row_key(row, source): json.loads(encode_columns(row, names) or "{}") for row in rows}

    def declarations(self) -> Callable[[str], Declarations]:
        """Return a function that gives the choices and tools of the prompt with an ID."""
        if not self.is_table:
            return DeclarationReader.of_run(self.config).get
        sources = [_table_source(self.paths[0])]
        reader, [identity] = DeclarationReader(sources), source_identities(sources)
        return lambda key: reader.get(prompt_id_of(identity, key))

    def count_groups(self) -> int:
        """Return the number of stored groups. A damaged group file counts as empty, and `parts` reports it."""
        if self.is_table:
            return sum(1 for _ in read_rows(_table_source(self.paths[0]), frozenset()))
        count = 0
        for path in self.paths:
            with suppress(DataError):
                count += count_groups(path)
        return count

    def parts(
        self, *, with_tokens: bool, is_one_batch: bool = False, columns: Mapping[str, dict[str, Any]] | None = None
    ) -> Iterator[list[Rollout]]:
        """Read the stored rollouts and yield them in chunks that fit in memory. A step is never split across chunks.

        Args:
            with_tokens: Whether to load token IDs and log-probabilities. If False, those arrays are empty.
            is_one_batch: Whether to yield a user's table as a single chunk, however large it is.
            columns: The data columns of each prompt. None reads those that the run needs.

        Raises:
            DataError: A file or row is invalid. The message names it.
        """
        own, columns = extractors_by_prompt(self.config), self.columns() if columns is None else columns
        declared = self.declarations()
        part, size = list[Rollout](), 0
        for batch in self._batches(with_tokens, is_one_batch):
            for step, number, group in batch:
                with_data = replace(group, columns=columns.get(group.prompt_id, {}), declared=declared(group.prompt_id))
                part.append(Rollout(step, with_data, own.get(group.prompt_id), number))
                size += sum(len(completion.text) + COMPLETION_CHARACTERS for completion in group.completions)
            if size >= PART_CHARACTERS:
                yield part
                part, size = [], 0
        if part:
            yield part

    def _batches(self, with_tokens: bool, is_one_batch: bool) -> Iterator[Iterable[tuple[int, int, RolloutGroup]]]:
        """Yield each batch as the step, round and completions of its prompts."""
        if self.is_table:
            rows = ((0, 0, group) for group in _table_groups(self.paths[0]))
            yield from [rows] if is_one_batch else ([row] for row in rows)
        for path in () if self.is_table else self.paths:
            yield (
                (step, number or 0, group)
                for rows in row_groups(path, (*_COLUMNS, *(_TOKENS if with_tokens else ())))
                for step, number, group in zip(
                    rows["step"].to_pylist(), rows["round"].to_pylist(), groups_of(rows), strict=True
                )
            )

    def references(
        self,
        groups: Sequence[RolloutGroup | PromptKey],
        answers: Path | None = None,
        section: VotingSection | None = None,
    ) -> References:
        """Load the ground-truth answers for the groups' prompts. Call this only after voting.

        Args:
            groups: The groups whose prompts need an answer.
            answers: A file of ground-truth answers. It must have a `prompt_id` column, be the run's own data file, or
                have the same row order as the table of completions. With None, the answers come from the table's
                `answer` column or from the dataset in the run's configuration.
            section: The voting settings that determine the kind of answer, such as JSON. None uses those of the run.

        Raises:
            DataError: A file cannot be read, or `answers` matches none of the prompts.
        """
        section = section or self.section
        if answers is None and not self.is_table:
            return _run_references(self.config, groups, section) if self.config else References({})
        source = _table_source(answers or self.paths[0])
        if self.is_table and source.columns.id != _table_source(self.paths[0]).columns.id:
            raise DataError(
                f"Cannot match answers to rows because only one of {self.paths[0]} and {answers} has a {ID_COLUMN} "
                "column. Add the column to both files, or remove it from both to match rows by order."
            )
        read = load_references([source], section)
        [identity] = source_identities([source])
        is_data = not self.is_table and source.columns.id is None
        ids = {
            group.prompt_id: group.prompt_id if is_data else prompt_id_of(identity, group.prompt_id) for group in groups
        }
        known = read.renamed(ids)
        if answers is not None and not known:
            raise DataError(
                f"Cannot use {answers}: none of its {len(read)} answers belongs to a prompt of these rollouts. Give "
                f"the file the columns `{ID_COLUMN}` and `answer`. Alternatively, pass a file with the same rows as "
                "the prompt dataset. For a run, that file must also have the same name as the dataset."
            )
        return known


def _reading(section: VotingSection) -> tuple[object, ...]:
    return section.extractor, section.equivalence, section.columns


def _needed_columns(section: VotingSection) -> tuple[str, ...]:
    """Return the data columns that a vote reads. A `--rule` argument can name them without `voting.columns`."""
    options = extractor_of(section).options
    tools = options.tools if isinstance(options, ToolCallOptions) else None
    own = make_equivalence(section.equivalence).columns
    return (*section.columns, *own, *([tools] if isinstance(tools, str) else []))


def find_rollouts(paths: Sequence[Path]) -> StoredRollouts:
    """Locate the rollout files that `quorum vote` was given, without reading their rollouts yet.

    `paths` can be a run directory, a run name under `runs/`, Parquet files from a run's `groups/` folder, or one
    Parquet or JSONL table of completions. Anything else raises `DataError`.
    """
    if len(paths) == 1 and (folder := _find_directory(paths[0])) is not None:
        return _find_run(folder)
    for path in paths:
        if path.is_dir():
            raise DataError(
                f"{path} is a directory, but several paths were given. Pass either one run directory or a list of "
                "files."
            )
        if not path.is_file():
            raise DataError(_missing_path_message(path))
        if path.suffix == ".arrow":
            raise DataError(
                f"{path} is the log of an unfinished step. Pass the .parquet group file of a finished step instead."
            )
    are_groups = [_is_group_file(path) for path in paths]
    if all(are_groups):
        return StoredRollouts(tuple(paths), False, _find_run_config(paths))
    if len(paths) > 1:
        odd = paths[are_groups.index(False)]
        raise DataError(
            f"{odd} is not a group file (a Parquet file from a run's groups/ folder), so it cannot be combined with "
            "other files. Pass it alone, or pass only group files."
        )
    return StoredRollouts((paths[0],), True, None)


def _find_directory(path: Path) -> Path | None:
    if path.is_dir():
        return path
    named = Path("runs") / path
    return named if not path.exists() and named.is_dir() else None


def _find_run(folder: Path) -> StoredRollouts:
    if not (folder / "groups").is_dir():
        raise DataError(
            f"{folder} is not a run directory because it has no groups/ folder. To vote on files in it, pass their "
            "paths."
        )
    files = closed_files(folder, Role.TRAIN) or closed_files(folder, Role.LABEL)
    if not files:
        raise DataError(f"Run {folder} has no finished training step yet. Try again after its first step.")
    return StoredRollouts(tuple(file.path for file in files.values()), False, stored_config(folder))


def _missing_path_message(path: Path) -> str:
    folder = path.parent if path.parent.is_dir() else Path()
    near = nearest(path.name, sorted(entry.name for entry in folder.iterdir()))
    return f"{path}: no such file or run" + (f"; did you mean {folder / near}?" if near else "")


def _is_group_file(path: Path) -> bool:
    if path.suffix not in (".parquet", ".pq"):
        return False
    try:
        return b"quorum.groups" in (pq.read_schema(path).metadata or {})
    except (OSError, pa.ArrowException) as error:
        raise DataError(f"Cannot read {path} as a Parquet file: {error}") from error


def _find_run_config(paths: Sequence[Path]) -> RunConfig | None:
    """Return the run configuration if all files are in the `groups/` folder of one run, and None otherwise."""
    folders = {path.absolute().parent for path in paths}
    home = folders.pop()
    is_run = not folders and home.name == "groups" and has_settings(home.parent)
    return stored_config(home.parent) if is_run else None


def _run_references(
    config: RunConfig, groups: Sequence[RolloutGroup | PromptKey], section: VotingSection
) -> References:
    found = References({})
    for is_held_out, sources in ((False, config.data.train), (True, config.evaluation.data)):
        asked = {group.prompt_id for group in groups if (group.role is Role.EVAL) == is_held_out}
        read = load_references(sources, section) if asked else References({})
        found |= read.renamed({prompt_id: prompt_id for prompt_id in asked})
    return found


def _table_source(path: Path) -> DataSource:
    """Describe a table as a data source. Rows are identified by `prompt_id` if the table has that column."""
    probe = DataSource(path=str(path))
    first = next(iter(read_rows(probe, frozenset())))
    return DataSource(path=str(path), columns=ColumnNames(id=ID_COLUMN if ID_COLUMN in first.columns else None))


def _table_groups(path: Path) -> Iterator[RolloutGroup]:
    source = _table_source(path)
    for number, row in enumerate(read_rows(source, frozenset([ID_COLUMN, TEXTS_COLUMN]))):
        yield group_of_texts(number, _read_completions(row), row_key(row, source))


def _read_completions(row: Row) -> list[str]:
    value: Any = row.values.get(TEXTS_COLUMN)
    if value is None:
        near = nearest(TEXTS_COLUMN, row.columns)
        hint = f" If {near!r} holds the completions, rename it." if near and near != TEXTS_COLUMN else ""
        raise DataError(
            f"{row.where}: no column {TEXTS_COLUMN!r} was found. The columns are: {', '.join(row.columns)}.{hint}"
        )
    if not isinstance(value, list) or not value or not all(isinstance(text, str) for text in value):
        raise DataError(f"{row.where}: {TEXTS_COLUMN} must be a non-empty list of strings, got {str(value)[:60]!r}.")
    return [text if text.isascii() else text.encode("utf-8", "replace").decode("utf-8") for text in value]


# ---- Parsing `NAME[,option=value ...]` into voting settings

_NO_WEIGHTS = next(entry.default for entry in fields(VoteRule) if entry.name == "weigh")


@dataclass(frozen=True, slots=True)
class RuleChoice:
    """A vote rule and its settings, parsed from one `--rule` argument of `quorum vote`."""

    text: str
    """The argument as the user typed it. It identifies the rule in the output."""
    section: VotingSection
    """The complete voting settings for this rule."""
    has_extractor: bool
    """Whether `--rule` chose an answer extractor. If so, extractors that the dataset specifies are ignored."""


def parse_rules(texts: Sequence[str], base: VotingSection) -> list[RuleChoice]:
    """Parse `--rule` arguments of the form `NAME[,option=value ...]`.

    Unspecified settings come from `base`, or from another configuration if the option `preset=NAME` is given. If
    `texts` is empty, the result contains only the rule of `base`.

    Raises:
        ConfigError: An argument is invalid or repeated. The error lists the problems of all arguments.
    """
    if not texts:
        return [RuleChoice(base.rule.name, variant(base), has_extractor=False)]
    choices, problems = (
        [],
        [
            f"--rule {text}: this rule is given twice. Remove the duplicate."
            for text in sorted(set(texts))
            if texts.count(text) > 1
        ],
    )
    for text in dict.fromkeys(texts):
        try:
            choices.append(_parse_rule(text, base))
        except ConfigError as error:
            problems += [f"--rule {text}: {problem}" for problem in error.problems]
    if problems:
        raise ConfigError(problems)
    return choices


def parse_name_and_options(text: str) -> tuple[str, dict[str, Any]]:
    """Split `NAME[,option=value ...]` into the name and a dictionary of options.

    Values are parsed as YAML. A comma inside brackets or quotes is part of the value.

    Raises:
        ConfigError: The text is malformed. The error lists every problem.
    """
    name, *parts = [part.strip() for part in _split_at_commas(text)]
    if not name or "=" in name:
        raise ConfigError(
            "The argument must start with a name. Use NAME[,option=value ...], as in majority,min_agreement=0.5"
        )
    options: dict[str, Any] = {}
    problems = []
    for part in parts:
        key, equals, value = (word.strip() for word in part.partition("="))
        if not equals or not key:
            problems.append(f"expected option=value, got {part!r}")
        elif key in options:
            problems.append(f"{key} is set twice. Remove one of the values.")
        else:
            try:
                options[key] = read_yaml(value) if value else ""
            except YamlError as error:
                problems += [f"{key}: {problem}" for problem in error.problems]
    if problems:
        raise ConfigError(problems)
    return name, options


def _parse_rule(text: str, base: VotingSection) -> RuleChoice:
    name, options = parse_name_and_options(text)
    if any(key.partition(".")[0] == "labels" for key in options):
        raise ConfigError(
            "`quorum vote` cannot change the label source, because stored groups contain no external votes, such as "
            "a teacher's. Remove the `labels` option."
        )
    preset = options.pop("preset", None)
    has_extractor = "extractor" in options
    if preset is not None:
        base, replaces_extractors = _preset(str(preset), base)
        has_extractor |= replaces_extractors
    is_preset_rule = preset is not None and base.rule.name == name
    section = variant(base, None if is_preset_rule else name, options)
    return RuleChoice(text, section, has_extractor)


def _preset(name: str, base: VotingSection) -> tuple[VotingSection, bool]:
    """Return the voting settings of a preset or YAML file, and whether they replace the data sources' extractors.

    The settings `voting.labels` and `voting.service` are always taken from `base`.
    """
    run = run_of_config(name)
    config = load_config(name) if run is None else stored_config(run)
    names_extractors = any(source.extractor for source in (*config.data.train, *config.evaluation.data))
    keeps_extractors = run is not None and names_extractors and config.voting.extractor == base.extractor
    return config.voting.model_copy(update={"labels": base.labels, "service": base.service}), not keeps_extractors


def _split_at_commas(text: str) -> Iterator[str]:
    """Split the text at commas that are outside brackets and quotes."""
    depth, quote, start = 0, "", 0
    for place, character in enumerate(text):
        if quote:
            quote = "" if character == quote else quote
        elif character in "\"'":
            quote = character
        elif character in "[{(":
            depth += 1
        elif character in "]})":
            depth -= 1
        elif character == "," and depth <= 0:
            yield text[start:place]
            start = place + 1
    yield text[start:]


def needs_tokens(choices: Sequence[RuleChoice]) -> bool:
    """Return whether any of the chosen vote rules may need the completions' token IDs or log-probabilities.

    The check is conservative. Custom vote weights, custom reward adjustments, reward functions and verifiers are all
    assumed to need them.
    """

    def may_read_them(rule: VoteRule, options: Any) -> bool:
        is_weighed = options.weight != "one" if rule.weigh is weigh_by_option else rule.weigh is not _NO_WEIGHTS
        is_refined = options.unit == "tokens" if isinstance(options, NoveltyOptions) else rule.refine is not None
        return is_weighed or is_refined

    return any(choice.section.functions or may_read_them(*make_rule(choice.section.rule)) for choice in choices)


# ---- Voting and measuring

ROWS_PER_BATCH = 1024
"""The maximum number of rows per record batch in the temporary vote files."""
_OUT = ("step", "branch", "group_id", "prompt_id", "pseudo_label", "agreement", "margin", "rewards", "end_state")
OUT_SCHEMA = pa.schema([("rule", pa.string()), *(GROUP_SCHEMA.field(name) for name in _OUT)])
"""The schema of the file that `quorum vote --out` writes, with one row per vote rule and sampled prompt.

If a rule drops a prompt from training, `rewards` is null and `end_state` gives the reason.
"""
# Scoring against ground truth needs these extra columns. It requires `completions` to exist but does not read its
# contents, so that column holds empty lists.
_SCORING_COLUMNS = (
    "data_source",
    "answers",
    "outcomes",
    "cluster",
    "sizes",
    "representatives",
    "ineligible",
    "completions",
)
_TEMPORARY_SCHEMA = pa.schema([GROUP_SCHEMA.field(name) for name in (*_OUT, *_SCORING_COLUMNS)])


def make_step_record(group: RolloutGroup, vote: VotedGroup, kept: EndState | None = None) -> StepRecord:
    """Convert the vote on one prompt's completions to the record format that a run stores.

    `kept` is the outcome to record, such as "trained", if the prompt passed the vote's filters. For a prompt that the
    vote dropped, the record holds the reason instead.
    """
    receipt = None if vote.scored is None else summarize_scores(vote.scored)
    return StepRecord(group.key, vote.tally, vote.resolution, vote.end_state or kept, receipt)


class Votes:
    """Applies several vote rules to rollouts, chunk by chunk, and stores the results in temporary files.

    Leaving the `with` block stops the worker processes and deletes the files.

    Example:
        with Votes(choices) as votes:
            for part in stored.parts(with_tokens=False):
                votes.add(part)
            figures = votes.measure(stored.references([*votes.asked]), grader)
    """

    def __init__(self, choices: Sequence[RuleChoice], plugins: Sequence[str] = ()) -> None:
        self.num_groups = 0
        self._largest_batch = 0
        self.sizes: set[int] = set()
        """The distinct numbers of completions per prompt seen so far."""
        self.asked: dict[PromptKey, None] = {}
        """The prompts seen so far, as an ordered set, for looking up their ground-truth answers."""
        self._seconds = {choice.text: 0.0 for choice in choices}
        """The seconds that each rule would take if run alone.

        Answer extraction and clustering are shared between rules, but their time is counted for each rule.
        """
        self._open = ExitStack()
        folder = Path(self._open.enter_context(tempfile.TemporaryDirectory(prefix="quorum-votes-")))
        self._paths = {choice.text: folder / f"{number}.arrow" for number, choice in enumerate(choices)}
        options = pa.ipc.IpcWriteOptions(compression="zstd")
        self._writers = {
            text: pa.ipc.new_file(str(path), _TEMPORARY_SCHEMA, options=options) for text, path in self._paths.items()
        }
        by_reading: dict[str, list[RuleChoice]] = {}
        for choice in choices:
            section = choice.section
            reading = section.model_dump_json(include={*READING, "rewards", "verifier", "keep_stop_string"})
            unstored = section.hidden_stop, section.has_tools
            by_reading.setdefault(f"{choice.has_extractor} {unstored} {reading}", []).append(choice)
        self._alike = [(self._open.enter_context(_make_voting(alike, plugins)), alike) for alike in by_reading.values()]

    def add(self, part: Sequence[Rollout]) -> None:
        """Apply every rule to a chunk of rollouts. Consecutive groups of the same step form one batch.

        Raises:
            ConfigError: A rule needs token data that the groups do not have, or larger batches.
            StorageError: The temporary files cannot be written.
        """
        groups = [one.group for one in part]
        self._largest_batch = max([self._largest_batch, *Counter(one.step for one in part).values()])
        for _, alike in self._alike:
            for choice in alike:
                check_tokens(groups, choice.section.rule.name, make_rule(choice.section.rule)[1])
                check_batch_size(choice.section, self._largest_batch, "Pass a larger table or a run with larger steps")
        self.num_groups += len(part)
        self.sizes |= {len(group.completions) for group in groups}
        self.asked |= dict.fromkeys(PromptKey(group.prompt_id, group.role) for group in groups)
        for voting, alike in self._alike:
            began = time.perf_counter()
            own = None if alike[0].has_extractor else [one.extractor for one in part]
            tallies = voting.tally(groups, extractors=own)
            reading_seconds = time.perf_counter() - began
            for choice in alike:
                began = time.perf_counter()
                votes = list(_decide_by_step(voting, part, tallies, choice.section))
                self._seconds[choice.text] += reading_seconds + time.perf_counter() - began
                self._store_votes(choice.text, part, votes)

    def _store_votes(self, rule: str, part: Sequence[Rollout], votes: Sequence[VotedGroup]) -> None:
        for start in range(0, len(part), ROWS_PER_BATCH):
            some = part[start : start + ROWS_PER_BATCH]
            groups = [replace(one.group, completions=(), prompt_text="") for one in some]
            records = list(map(make_step_record, groups, votes[start : start + ROWS_PER_BATCH]))
            rows = to_batch(0, 0, groups, records).set_column(0, "step", pa.array([one.step for one in some]))
            with storage_errors(self._paths[rule]):
                self._writers[rule].write_batch(rows.select(_TEMPORARY_SCHEMA.names))

    def rows(self, rule: str) -> Iterator[pa.Table]:
        """Yield the saved results of one vote rule as a series of tables. Do not call `add` afterwards.

        `rule` is the text of the rule's `--rule` argument.
        """
        self._writers[rule].close()
        with pa.ipc.open_file(str(self._paths[rule])) as reader:
            for number in range(reader.num_record_batches):
                yield pa.Table.from_batches([reader.get_batch(number)])

    def write(self, out: Path) -> None:
        """Write the votes of all rules to a Parquet file with `OUT_SCHEMA`. Raise `StorageError` if that fails."""
        with replacing(out) as beside, pq.ParquetWriter(beside, OUT_SCHEMA) as writer:
            for rule in self._paths:
                for rows in self.rows(rule):
                    named = rows.append_column("rule", pa.repeat(rule, len(rows)))
                    writer.write_table(named.select(OUT_SCHEMA.names))

    def measure(self, references: References | None, grader: Grader) -> dict[str, dict[str, float | int | None]]:
        """Return the summary metrics of each rule, keyed by its `--rule` text.

        Returns:
            For each rule, a dictionary with these entries:

            - `num_groups` and `seconds`: the number of groups and the time spent voting.
            - `labelled` and `kept`: the fractions of groups that got a label and that stayed in the batch.
            - `reward_mean` and `advantage_size`: a completion's mean reward, and its distance from its group's mean.
            - `abstained`: the fraction of completions without an answer.
            - `agreement` and `distinct_answers`: means over groups, as in a run's `vote/*` metrics.
            - `label_accuracy` and `reward_accuracy`: as in a run's `audit/*` metrics, or None without ground truth.
        """
        return {rule: self._measure_rule(rule, references, grader) for rule in track([*self._paths], "rules scored")}

    def _measure_rule(self, rule: str, references: References | None, grader: Grader) -> dict[str, float | int | None]:
        sums: Counter[str] = Counter()
        for rows in self.rows(rule):
            for row in rows.drop_columns(["completions", "answers", "representatives"]).to_pylist():
                if rewards := row["rewards"]:
                    mean = fmean(rewards)
                    sums["rewarded"] += len(rewards)
                    sums["rewards"] += sum(rewards)
                    sums["advantages"] += sum(abs(reward - mean) for reward in rewards)
                sums["completions"] += len(row["cluster"])
                sums["abstained"] += sum(number < 0 for number in row["cluster"])
                sums["abstained"] -= row["outcomes"].count(Outcome.STOPPED)
                sums["labelled"] += row["pseudo_label"] is not None
                sums["kept"] += row["end_state"] is None
                sums["agreement"] += row["agreement"]
                sums["distinct_answers"] += sum(size > 0 for size in row["sizes"])
            for score in () if references is None else score_rows(rows, references, grader):
                payments = reward_matches_correctness(score)
                sums["payments"] += len(payments)
                sums["right_payments"] += sum(payments)
                sums["labels"] += score.label is not None
                sums["right_labels"] += score.label is not None and score.label_correct
        means = {name: sums[name] / self.num_groups for name in ("labelled", "kept", "agreement", "distinct_answers")}
        return {
            "num_groups": self.num_groups,
            **means,
            "label_accuracy": sums["right_labels"] / sums["labels"] if sums["labels"] else None,
            "reward_accuracy": sums["right_payments"] / sums["payments"] if sums["payments"] else None,
            "reward_mean": sums["rewards"] / sums["rewarded"] if sums["rewarded"] else None,
            "advantage_size": sums["advantages"] / sums["rewarded"] if sums["rewarded"] else None,
            "abstained": sums["abstained"] / sums["completions"],
            "seconds": self._seconds[rule],
        }

    def __enter__(self) -> Votes:
        return self

    def __exit__(self, *error: object) -> None:
        for writer in self._writers.values():
            with suppress(OSError):  # A write error, such as a full disk, has already been reported.
                writer.close()
        self._open.close()


def _make_voting(choices: Sequence[RuleChoice], plugins: Sequence[str]) -> Voting:
    """Create one `Voting` object that serves all of `choices`.

    The choices must have the same answer extraction, answer comparison, reward functions and verifier.
    """
    host = next((choice for choice in choices if make_rule(choice.section.rule)[0].preload), choices[0])
    workers = default_section().service.num_workers
    service = host.section.service.model_copy(update={"num_workers": workers})
    return Voting(host.section.model_copy(update={"service": service}), plugins=plugins)


def _decide_by_step(
    voting: Voting, part: Sequence[Rollout], tallies: Sequence[Tally], section: VotingSection
) -> Iterator[VotedGroup]:
    """Select a pseudo-label and compute rewards for each rollout in `part`, one training step at a time.

    `tallies` holds each rollout's answers and vote counts. `section` holds the voting settings to apply.
    """

    def batch_of(place: int) -> tuple[int, int, Role]:
        return part[place].step, part[place].group.branch, part[place].group.role

    for (step, _, role), places in groupby(range(len(part)), key=batch_of):
        own = list(places)
        rounds = [part[i].round for i in own]
        context = StepContext(
            step if role is Role.TRAIN else 0, rounds=rounds
        )  # Only training steps advance schedules.
        yield from voting.decide([part[i].group for i in own], [tallies[i] for i in own], section, context)
