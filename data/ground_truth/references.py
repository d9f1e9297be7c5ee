"""Loads ground-truth answers ("references") separately from the prompts.

The answers are used to measure the accuracy of evaluations and pseudo-labels. Training sees an answer only if the run
is configured to use labels, and then only through the `Dispenser` class.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import chain
from typing import Any, NamedTuple

from quorum.configs.schema import DataSource, VotingSection
from quorum.configs.sections import Ramp, changed
from quorum.errors import DataError, join_names
from quorum.text.literals import read_literal
from quorum.types import RevealedLabel

from ..sources.columns import (
    ANSWER_COLUMNS,
    MAX_LISTED_COLUMNS,
    MISSING,
    Row,
    first_column,
    fold,
    lookup,
    require,
    row_key,
    top_level,
)
from ..sources.conversation import parsed
from ..sources.declarations import DeclarationReader
from ..sources.identity import ANSWER_COLUMN, resolved, row_ids, source_identities
from ..sources.rows import SAMPLE_ROWS, read_rows, source_format
from .answer_forms import accepted_answers, is_no_answer, is_unread_solution
from .answer_kinds import AnswerKind, allowed_calls, answer_kind, reads_only_short_answers, whole_answers
from .choice_answers import ChoiceRow, choice_answers, has_choices, read_choices
from .class_names import class_answers, class_names
from .fallback_answers import with_fallback_answers
from .list_answers import holds_values, join_listed_choices, with_literal

LABEL_COLUMNS = ("prompt_id", "label", "agreement")
"""Required columns of a label table written by `quorum label`."""
REVEAL = "reveal"
"""Hash salt for randomly choosing the prompts that train on their ground truth instead of a pseudo-label."""

_LOG = logging.getLogger(__name__)
_PLACEHOLDER = 'is a placeholder such as N/A. If it is a real answer, write it as a list: ["N/A"]'
_ROUNDED = re.compile(r"-?[0-9][.,][0-9]{5}E\+[1-9][0-9]")
"""Matches a long number that a spreadsheet has rounded to six digits, such as "1.23457E+11"."""
_DATE = re.compile(r"[0-9]{1,2}-(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)")
"""Matches a fraction or range that a spreadsheet has turned into a date, such as "4-Mar" for "3/4"."""
_ACCOUNTING = re.compile(r"[$€£]? *\((?:[0-9]+|[$€£][0-9,.]+|[0-9,]+\.[0-9]{2})\)|[0-9][0-9.,]*-|[$€£] *-")
"""Matches a negative number or zero as accountants write it: "(7)", "7-" or "$ -"."""
_CLASS_NUMBER = re.compile(r"[0-9]{1,6}(?:\.0)?")
_DOT_GROUP = re.compile(r"-?[1-9][0-9]{0,2}\.[0-9]{3}")
_EUROPEAN = re.compile(r"-?[0-9]{1,3}\.[0-9]{3}(?:(?:\.[0-9]{3})*,[0-9]{1,2}|(?:\.[0-9]{3})+)")
_DECIMAL_COMMA = re.compile(r"-?[0-9]+,[0-9]{1,2}")
_DECIMAL_POINT = re.compile(r"-?(?:0?\.[0-9]+|[0-9]+\.(?:[0-9]{1,2}|[0-9]{4,}))")
"""Matches a number whose dot cannot separate thousands."""


class _Place(NamedTuple):
    """A row of ground truth."""

    where: str
    """The row's location, such as "train.csv line 3"."""
    prompt_ids: tuple[str, ...] = ()


class References:
    """Ground-truth answers by prompt ID. Instances can be pickled and sent to the process that measures accuracy."""

    def __init__(self, answers: Mapping[str, str | tuple[str, ...]]) -> None:
        """Store one or several correct answers for each prompt ID. Of several answers, `get` returns the first.

        An empty tuple stands for ground truth that cannot be read.
        """
        self._answers = {key: (one,) if isinstance(one, str) else one for key, one in answers.items() if one != ()}
        self.unreadable = frozenset(answers.keys() - self._answers.keys())
        """The IDs of the prompts whose ground truth has no readable answer."""

    def renamed(self, ids: Mapping[str, str]) -> References:
        """Return the ground truth of some prompts. `ids` maps each new ID to the prompt's present one."""
        known = self._answers.keys() | self.unreadable
        return References({new: self.accepted(old) for new, old in ids.items() if old in known})

    def __or__(self, other: References) -> References:
        unreadable = dict.fromkeys(self.unreadable | other.unreadable, ())
        return References({**unreadable, **self._answers, **other._answers})

    def get(self, prompt_id: str) -> str | None:
        """Return a prompt's first correct answer, or None if the prompt has no ground truth."""
        return next(iter(self.accepted(prompt_id)), None)

    def accepted(self, prompt_id: str) -> tuple[str, ...]:
        """Return all answers that count as correct for a prompt, or an empty tuple if it has none."""
        return self._answers.get(prompt_id, ())

    @cached_property
    def content_hash(self) -> str:
        """A hash of all answers, by which a resume notices that they have changed."""
        return _hash_answers(self._answers)

    def __len__(self) -> int:
        return len(self._answers)

    def __repr__(self) -> str:
        return f"References({len(self)} answers)"


class Dispenser:
    """Gives training access to known labels, such as ground-truth answers, for an explicit list of prompts.

    Training can obtain these labels only through this class, so the answers of all other prompts stay hidden.
    """

    def __init__(
        self,
        references: References,
        prompt_ids: Iterable[str] = (),
        *,
        provenance: str = "ground_truth",
        noise: float = 0.0,
        seed: int = 0,
        share: Ramp | None = None,
    ) -> None:
        """Keep the answers of the allowed prompts and discard all others.

        Args:
            references: The answers to choose from.
            prompt_ids: Prompts whose answers training may use.
            provenance: Origin of the labels, stored with each one.
            noise: Fraction of the labels that are replaced by a different answer from another allowed prompt.
            seed: Random seed for `noise` and `share`.
            share: Schedule for the fraction of these prompts whose label is given out at each step. None gives out all
                labels. A larger fraction includes every prompt that a smaller one does.
        """
        answers = {one: answer for one in sorted(set(prompt_ids)) if (answer := references.get(one)) is not None}
        self._answers = _with_noise(answers, noise, seed) if noise else answers
        self._provenance, self._share, self._seed = provenance, share, seed

    @property
    def num_allowed(self) -> int:
        """Number of prompts whose known label training is allowed to use."""
        return len(self._answers)

    def content_hash(self) -> str:
        """Return a hash of the labels that training may use. It covers no other answer."""
        return _hash_answers(self._answers)

    def reveal(self, prompt_id: str, step: int = 0) -> RevealedLabel | None:
        """Return a prompt's known label for training, or None if it has none or must stay hidden at this step."""
        answer = self._answers.get(prompt_id)
        if answer is None or (
            self._share is not None and not is_in_random_fraction(prompt_id, self._share.at(step), self._seed, REVEAL)
        ):
            return None
        return RevealedLabel(prompt_id=prompt_id, answer=answer, provenance=self._provenance)


def _hash_answers(answers: Mapping[str, object]) -> str:
    return hashlib.blake2b(json.dumps(answers, sort_keys=True).encode(), digest_size=8).hexdigest()


def is_in_random_fraction(prompt_id: str, share: float, seed: int, purpose: str) -> bool:
    """Return whether a prompt is in a random subset that contains the fraction `share` of all prompts.

    The same `seed` and `purpose` always give the same subset. `purpose` is any string, such as "noise". Different
    strings give independent subsets.
    """
    digest = hashlib.blake2b(f"{purpose}/{seed}/{prompt_id}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") < share * 2**64


def _with_noise(answers: dict[str, str], noise: float, seed: int) -> dict[str, str]:
    """Corrupt a random fraction `noise` of the answers by replacing each with a different answer of another prompt."""
    shuffled = sorted(answers, key=lambda prompt_id: hashlib.blake2b(f"{seed}/{prompt_id}".encode()).digest())
    ring, noisy = [answers[prompt_id] for prompt_id in shuffled], dict(answers)
    for place, prompt_id in enumerate(shuffled):
        if is_in_random_fraction(prompt_id, noise, seed, "noise"):
            noisy[prompt_id] = next_different_answer(ring, place) or answers[prompt_id]
    return noisy


def next_different_answer(answers: Sequence[str], place: int) -> str | None:
    """Return the first answer after index `place` that differs from `answers[place]`, wrapping around at the end.

    Return None if all answers are equal.
    """
    others = (answers[(place + step) % len(answers)] for step in range(1, len(answers)))
    return next((answer for answer in others if answer != answers[place]), None)


def load_references(
    sources: Sequence[DataSource], voting: VotingSection | None = None, *, keeps_unreadable: bool = False
) -> References:
    """Read the ground-truth answers of all sources. A paraphrase gets the answer of its original prompt.

    If a source names a separate `references` file, answers are joined from it by the ID column. If `columns.answer` is
    unset, the names in `ANSWER_COLUMNS` are tried, and rows with none of them have no answer. `with_fallback_answers`
    finds less usual columns. An index of a choice becomes its label and text, and a `ClassLabel` becomes its name.

    A worked solution is reduced to its final answer. If the `voting` settings expect records, classes, queries or free
    text instead, each answer is kept whole.

    Ground truth that no answer can be compared with is left out with a warning, unless `keeps_unreadable` is set.

    Raises:
        DataError: A source cannot be read, the configured answer column is missing or empty in every row, or a separate
            `references` file is used without an ID column.
    """
    answers: dict[str, tuple[str, ...]] = {}
    identities = source_identities(sources)
    for given, identity in zip(sources, identities, strict=True):
        answers |= _read_answers(resolved(given), identity, voting, keeps_unreadable)
    has_answers = any(answers.values()) and len(sources) == 1
    others = sources if has_answers else with_fallback_answers(sources, voting.columns if voting else ())
    for given, other, identity in zip(sources, others, identities, strict=True):
        if other != given:
            with suppress(DataError):  # The user did not ask for these columns, so they must not stop a run.
                answers |= _read_answers(resolved(other), identity, voting, keeps_unreadable)
    if voting is None or answer_kind(voting) is AnswerKind.SHORT:
        answers |= join_listed_choices(answers, DeclarationReader(sources).get)
    return References(answers)


def _read_answers(
    given: DataSource, identity: str, voting: VotingSection | None, keeps_unreadable: bool
) -> dict[str, tuple[str, ...]]:
    """Return the accepted answers of one source by prompt ID. `identity` is the source's name in those IDs.

    A prompt whose ground truth cannot be read gets an empty tuple.
    """
    source = _answer_source(given)
    configured = source.columns.answer
    names = (configured,) if configured else ANSWER_COLUMNS
    rows = _answer_rows(source, names)
    first = next(rows)
    kind = AnswerKind.SHORT if voting is None else answer_kind(voting, given.extractor)
    parse = partial(whole_answers, kind=kind, has_fixed_fields=source_format(source) != "jsonl")
    read = accepted_answers if kind is AnswerKind.SHORT else parse
    named = named_answers(given) if kind in (AnswerKind.SHORT, AnswerKind.LABEL) else {}
    if voting is not None and kind is AnswerKind.LABEL:
        named = _among_classes(named, voting.extractor.options.get("classes", ()))
    found: dict[str, tuple[str, ...]] = {}
    located: dict[_Place, str] = {}
    skipped: list[_Place] = []
    literals: dict[_Place, str] = {}
    for row in chain([first], rows):
        if (value := first_answer(row.values, names)) is not None:
            if accepted := named[key] if (key := row_key(row, source)) in named else read(value):
                place = _Place(row.where, tuple(row_ids(row, source, identity)))
                found |= dict.fromkeys(place.prompt_ids, accepted)
                located[place] = accepted[0]
                is_short_text = kind is AnswerKind.SHORT and key not in named and isinstance(value, str)
                literals |= {place: value.strip()} if is_short_text and read_literal(value) else {}
        elif any(isinstance(cell := lookup(row.values, name), str) and cell.strip() for name in names):
            skipped.append(_Place(row.where))
    are_values = holds_values(literals.values())
    for place, literal in literals.items():
        found |= {one: with_literal(found[one], literal, is_value=are_values) for one in place.prompt_ids}
    located = {place: answer for place, answer in located.items() if not (are_values and place in literals)}
    if len(located) > 1 and all(answer.lower() == "none" for answer in located.values()):
        skipped += located
        located.clear()
        found.clear()
    if configured and not found:
        require(first, configured, "answer")
    problems = {_PLACEHOLDER: skipped}
    if kind is AnswerKind.SHORT and not keeps_unreadable:
        column = configured or first_column(first.columns, names)
        are_short = voting is None or reads_only_short_answers(voting, given.extractor)
        problems |= _unreadable_rows(located, column, are_short=are_short)
    _warn_of_left_out(problems)
    left_out = {one for place in chain.from_iterable(problems.values()) for one in place.prompt_ids}
    found = {prompt_id: accepted for prompt_id, accepted in found.items() if prompt_id not in left_out}
    readable = found if voting is None else _spelled_out(found, kind, voting, source.path)
    return dict.fromkeys(left_out, ()) | readable


def _answer_rows(source: DataSource, names: Sequence[str]) -> Iterator[Row]:
    """Yield a source's rows with their ID and the answer columns `names`. Only the first answer of a row is checked."""

    def first_answer_cell(row: Row) -> dict[str, Any]:
        name = next((name for name in names if first_answer(row.values, [name]) is not None), None)
        return {} if name is None else {name: lookup(row.values, name)}

    id_column = [source.columns.id] if source.columns.id else []
    return read_rows(source, top_level([*names, *id_column]), first_answer_cell)


def named_answers(given: DataSource) -> dict[str, tuple[str, ...]]:
    """Return the accepted answers of the rows whose ground truth points to a choice or a class, by row ID."""
    names = (given.columns.answer,) if given.columns.answer else ANSWER_COLUMNS
    classes, is_choice = class_names(_answer_source(given), names), False
    with suppress(DataError):  # A separate file of answers can be read without the prompts.
        is_choice = has_choices(given)
    if not classes and not is_choice:
        return {}
    # A small part of the data may not show whether its indices start at 0 or at 1.
    size = max(given.size, SAMPLE_ROWS) if given.size and given.part == "all" else None
    whole = changed(given, {"part": "all", "size": size})
    source = _answer_source(whole)
    rows = _answer_rows(source, names)
    cells = {
        row_key(row, source): (row.where, cell) for row in rows if (cell := first_answer(row.values, names)) is not None
    }
    answers = {key: class_answers(cell, classes) for key, (_, cell) in cells.items() if classes and type(cell) is int}
    listed = read_choices(whole) if is_choice and cells else ()
    questions = {key: ChoiceRow(*cells[key], choices, labels) for key, choices, labels in listed if key in cells}
    return answers | choice_answers(questions, classes)


def _among_classes(answers: dict[str, tuple[str, ...]], classes: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Keep the answers that are among the `classes` of the extractor `label`. Keep none if a row would lose all."""
    known = {fold(name): name for name in classes}
    if not known:
        return answers
    kept = {key: tuple(known[fold(one)] for one in given if fold(one) in known) for key, given in answers.items()}
    return kept if all(kept[key] for key, given in answers.items() if given) else {}


def _spelled_out(
    answers: dict[str, tuple[str, ...]], kind: AnswerKind, voting: VotingSection, path: str
) -> dict[str, tuple[str, ...]]:
    """Replace class numbers with class names, and BFCL's lists of allowed values with the calls that they allow."""
    if kind is AnswerKind.TOOL_CALL:
        return {key: tuple(chain.from_iterable(map(allowed_calls, given))) for key, given in answers.items()}
    classes = voting.extractor.options.get("classes", ()) if kind is AnswerKind.LABEL else ()
    if not classes or any(_CLASS_NUMBER.fullmatch(name.lstrip("+-")) for name in classes):
        return answers
    values = {one for given in answers.values() for one in given} - {"-1"}  # `datasets` writes -1 for "no label".
    if not values or not all(map(_CLASS_NUMBER.fullmatch, values)):
        return answers
    numbers = {value: int(float(value)) for value in values}
    if max(numbers.values()) >= len(classes):
        _LOG.warning(
            f"{path}: the ground truth holds class numbers, but not all are between 0 and {len(classes) - 1}, so none "
            "is used. Number the classes from 0 in the order of voting.extractor.options.classes, or write their names."
        )
        return answers
    _LOG.warning(
        f"{path}: the ground truth holds class numbers. Quorum reads 0 as {classes[0]!r}, 1 as {classes[1]!r} and so "
        "on. If the data set numbers its classes differently, reorder voting.extractor.options.classes."
    )
    names = {value: classes[number] for value, number in numbers.items()}
    return {key: tuple(names.get(one, one) for one in given) for key, given in answers.items()}


def _unreadable_rows(answers: Mapping[_Place, str], column: str | None, *, are_short: bool) -> dict[str, list[_Place]]:
    """Find ground truth that no answer can be compared with, such as a fraction that a spreadsheet turned into a date.

    Args:
        answers: The answer of each row of one data set.
        column: The name of the ground-truth column.
        are_short: Whether the extractor reads only short answers, which no record or worked solution can match.

    Returns:
        The rows, by a description of their problem. A description never quotes an answer, because the training process
        sees it and must not see the ground truth.
    """

    def rows(is_unreadable: Callable[[str], object]) -> list[_Place]:
        return [where for where, answer in answers.items() if is_unreadable(answer)]

    is_numeric = all(answer.lower() == "none" or not any(map(str.isalpha, answer)) for answer in answers.values())
    problems = {
        "is a word for a missing value. Leave the cell empty if the answer is unknown": (
            rows(lambda answer: answer.lower() == "none") if is_numeric else []
        ),
        "looks like a number that a spreadsheet has rounded or turned into a date. Format the column as text, enter "
        "the value again and export the file": rows(lambda one: _ROUNDED.fullmatch(one) or _DATE.fullmatch(one)),
        "looks like accounting notation. Write a negative number as -7 and zero as 0": rows(_ACCOUNTING.fullmatch),
        "may be a decimal, but other rows use European notation. Remove dots that separate thousands": (
            rows(_DOT_GROUP.fullmatch) if _is_european(list(answers.values()), is_numeric) else []
        ),
    }
    if not are_short:
        return problems
    solution = "is a worked solution without a clear final answer. End it with a line such as `#### 72`"
    return problems | {solution: rows(is_unread_solution)} | _record_rows(answers, column)


def _record_rows(answers: Mapping[_Place, str], column: str | None) -> dict[str, list[_Place]]:
    """Find the answers that are whole records, in the form that `_unreadable_rows` returns.

    The description names only the fields that all of these records share, because other keys can be part of an answer.
    """
    records = {where: parsed(answer) for where, answer in answers.items() if answer.startswith('{"')}
    fields = {where: list(record) for where, record in records.items() if isinstance(record, dict)}
    shared = [name for name in next(iter(fields.values()), []) if all(name in names for names in fields.values())]
    listed = f" with the fields {join_names(shared, MAX_LISTED_COLUMNS)}" if shared else ""
    problem = (
        f"is a record{listed}, which no short answer can match. Name the field that holds the answer in this source's "
        f"columns.answer, as in {column or 'COLUMN'}.FIELD. If the whole record is the answer, set "
        "voting.extractor=json"
    )
    return {problem: list(fields)}


def _warn_of_left_out(problems: Mapping[str, Sequence[_Place]]) -> None:
    for problem, places in problems.items():
        if places:
            _LOG.warning(
                "%s: the ground truth %s. Rows left out of all scores: %d.", places[0].where, problem, len(places)
            )


def _is_european(answers: Sequence[str], is_numeric: bool) -> bool:
    """Return whether more answers use European notation than a decimal point. `is_numeric` says that none has words."""

    def count(pattern: re.Pattern[str]) -> int:
        return sum(pattern.fullmatch(answer) is not None for answer in answers)

    # "1,2" may be a list. It needs the support of a second such answer, or of a round number such as "12.500".
    is_supported = count(_DECIMAL_COMMA) > 1 or any(_DOT_GROUP.fullmatch(one) and one[-1] == "0" for one in answers)
    return count(_EUROPEAN) + (count(_DECIMAL_COMMA) if is_numeric and is_supported else 0) > count(_DECIMAL_POINT)


def _answer_source(source: DataSource) -> DataSource:
    """Return the source that holds the answers: the separate `references` file if set, otherwise `source` itself."""
    if source.references is None:
        return source
    if source.columns.id is None:
        raise DataError(
            f"{source.path}: columns.id is not set, but the separate references file {source.references} is joined to "
            "the prompts by ID. Set columns.id=COLUMN with the ID column that both files share."
        )
    columns = source.columns.model_copy(update={"answer": source.columns.answer or ANSWER_COLUMN})
    return DataSource(path=source.references, columns=columns)


def first_answer(values: Mapping[str, Any], names: Sequence[str]) -> Any:
    """Return the first answer found in the columns `names`, or None if none of them holds one."""
    found = (lookup(values, name) for name in names)
    return next((value for value in found if value is not MISSING and not is_no_answer(value)), None)


def load_label_table(path: str, min_agreement: float = 0.0) -> References:
    """Load the pseudo-labels that `quorum label` wrote to `path`. Raises DataError if the file cannot be read.

    Labels that won less than the fraction `min_agreement` of the votes are skipped.
    """
    rows = read_label_rows(path)
    labels = {row["prompt_id"]: row["label"] for row in rows if (row["agreement"] or 0.0) >= min_agreement}
    # A table that was edited with pandas or a spreadsheet may store its labels as numbers.
    return References(
        {
            prompt_id: label if isinstance(label, str) else accepted_answers(label)
            for prompt_id, label in labels.items()
            if isinstance(label, str) or not is_no_answer(label)
        }
    )


def load_agreements(path: str) -> dict[str, float]:
    """Return {prompt ID: the majority's fraction of the votes} from a table that `quorum label` wrote.

    A missing value becomes 0. Raises DataError if the file cannot be read.
    """
    return {row["prompt_id"]: float(row["agreement"] or 0.0) for row in read_label_rows(path)}


def read_label_rows(
    path: str, columns: Sequence[str] = LABEL_COLUMNS, name: str = "labels.parquet"
) -> list[dict[str, Any]]:
    """Read `columns` from a table written by `quorum label`. `name` is the expected file name, for error messages.

    Raises DataError if the file cannot be read or lacks a column.
    """
    import pyarrow
    from pyarrow import parquet

    try:
        there = parquet.read_schema(path).names
        if missing := [column for column in columns if column not in there]:
            raise DataError(
                f"{path}: expected the columns {', '.join(columns)}, but the file lacks {', '.join(missing)}. Its "
                f"columns are {', '.join(there)}. Use the file {name} from `quorum label`."
            )
        rows: list[dict[str, Any]] = parquet.read_table(path, columns=list(columns)).to_pylist()
    except (OSError, pyarrow.ArrowException) as error:
        raise DataError(f"{path}: cannot be read as a Parquet table from `quorum label`: {error}") from error
    return rows
