"""Equivalences decide whether two answers are the same: as text, as numbers, symbolically or by their result.

An equivalence works in two steps. First, `key` normalizes each answer to a string, its key. Answers with equal keys are
the same. Second, `relate` compares the distinct keys, for example to find that "1/2" equals "0.5". It receives the keys
sorted, so the order of completions cannot affect the result.

`relate` is a generator. It yields a request for each slow comparison, and its caller runs the request in a worker
process.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence, Set
from copy import copy
from dataclasses import dataclass, field, replace
from fractions import Fraction
from functools import partial
from itertools import combinations
from itertools import pairwise as consecutive
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, field_validator, model_validator

from quorum.configs.schema import Plugin
from quorum.configs.validation import choose
from quorum.errors import DataError
from quorum.registry import Entry, Options, Registry, declare_built_ins
from quorum.text.literals import read_literal
from quorum.types import Outcome

from .answers.ambiguity import as_negative, find_false_matches, find_products
from .answers.amounts import Amount, read_amount
from .answers.kinds import Kind, compare_literals, compared_text, differ_in_case, is_literal, kind_of
from .answers.mathematics import is_comparable
from .answers.numeric import numbers_equal, numeric_value
from .answers.plain_text import is_code
from .answers.reasoning_gym_scorers import check_task
from .answers.spelling import to_halfwidth
from .answers.sql_execution import RESULT, Database, database_file, find_database, split_order
from .answers.wording import alternative_reading, layout_free_key, normalize
from .extractors.sql import extract_sql, trim_query
from .workers.job_runner import Ask, JobResult, JobStatus, Steps

_PLAIN_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,14}")
"""Matches a plain integer without leading zeros. Two such integers can be compared as text, without math-verify."""
_PLAIN_NUMBER = re.compile(
    r"-?(?:0[0-9]{1,14}|(?:0|[1-9][0-9]{0,7})(?:\.[0-9]{1,6}|/[1-9][0-9]{0,7})?|\\[dt]?frac(?:\{[1-9][0-9]{0,7}\}){2})"
)
"""Matches a short integer, decimal or fraction, which has only one reading."""
_NONE: frozenset[tuple[int, int]] = frozenset()


@dataclass(frozen=True, slots=True)
class Relation:
    """The result of comparing m distinct answers with each other."""

    outcomes: tuple[Outcome, ...]
    """For each compared answer, ANSWERED if it can vote, or else the reason why it cannot, such as TIMED_OUT."""
    pairs: frozenset[tuple[int, int]]
    """The index pairs (i, j), with i < j, of equivalent answers. A match in either argument order is enough."""
    num_undecided: int = 0
    """The number of comparisons that failed or timed out. Those pairs count as unequal."""
    apart: frozenset[tuple[int, int]] = frozenset()
    """The index pairs (i, j), with i < j, of answers that must never be counted as the same answer.

    For example, "12 cm" and "12 m" differ even though both equal "12".
    """
    results: Mapping[str, str] = field(default_factory=dict)
    """A summary of the result of each answer that was executed, such as an SQL query.

    The summary is stored as the completion's answer, so that answers from different steps can be compared as text.
    """


class Equivalence:
    """The base class of equivalences, which decide whether two answers count as the same vote."""

    preload: tuple[str, ...] = ()
    """Setup to run once before worker processes are forked, so that each worker starts quickly.

    An entry is a module to import ("module") or a function to call ("module:function").
    """
    is_by_key: bool = False
    """Whether two answers are equivalent only if the `key` method normalizes them to the same string.

    If so, a later answer can never show that two earlier answers are the same, so a vote can safely stop early.
    """

    def __init__(self, options: Any = None) -> None:
        self._options = options

    @property
    def has_unique_answers(self) -> bool:
        """Whether equivalent answers are always stored as identical strings.

        Only then can votes from earlier training steps be matched with the current answers.
        """
        return self.is_by_key

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the data set columns that are needed to compare a prompt's answers, such as a database path."""
        return ()

    def for_prompt(self, columns: Mapping[str, Any]) -> Equivalence:
        """Return the equivalence that compares the answers to one prompt, given that prompt's data columns by name.

        Raises:
            DataError: A needed column is missing, or names a file that cannot be used.
        """
        return self

    def respecting_case(self, letters: str) -> Equivalence:
        """Return the equivalence for a prompt that uses both cases of these lowercase `letters` as variables."""
        return self

    def key(self, answer: str) -> str | None:
        """Return the canonical form of an answer, or None to abstain. Answers with equal keys are always equivalent."""
        return answer.strip() or None

    def relate(self, keys: Sequence[str]) -> Steps[Relation]:
        """Compare the answers in `keys` with each other, and return which pairs are equivalent.

        `keys` holds distinct, normalized answers in sorted order. The result must depend on nothing else.
        """
        return _unrelated(keys)
        yield  # Makes this method a generator.


class ExactOptions(Options):
    """Options of the `exact` equivalence."""

    ignore_case: bool = False
    """Whether to ignore letter case, so that "Paris" and "paris" are the same answer."""


class Exact(Equivalence):
    """Treats two answers as equivalent if their texts are equal after normalization."""

    is_by_key = True

    def key(self, answer: str) -> str | None:
        return _key(answer, ignore_case=self._options.ignore_case)


class Raw(Equivalence):
    """Treats only identical strings as equivalent, as the official SRT code does. An empty answer counts as a vote."""

    is_by_key = True

    def key(self, answer: str) -> str | None:
        return answer


class NumericOptions(Options):
    """Options of the `numeric` equivalence."""

    relative_tolerance: Annotated[float, Field(ge=0)] = 1e-6
    """Two numbers are equal if they differ by at most this fraction of the larger one."""
    absolute_tolerance: Annotated[float, Field(ge=0)] = 1e-9
    """Two numbers are also equal if they differ by at most this amount. This matters for numbers near 0."""
    percent: Literal["share", "number"] = "share"
    """How to interpret a percentage: `share` reads 50% as 0.5, and `number` reads it as 50."""


class Numeric(Equivalence):
    """Treats numbers within a tolerance as equivalent. Answers that are not numbers are compared as text."""

    def key(self, answer: str) -> str | None:
        return _key(answer)

    def relate(self, keys: Sequence[str]) -> Steps[Relation]:
        options: NumericOptions = self._options
        are_equal = partial(
            numbers_equal, relative_tolerance=options.relative_tolerance, absolute_tolerance=options.absolute_tolerance
        )
        values = [(i, numeric_value(key, percent=options.percent)) for i, key in enumerate(keys)]
        numbers = [(i, value) for i, value in values if value is not None]
        pairs = frozenset((i, j) for (i, one), (j, other) in combinations(numbers, 2) if are_equal(one, other))
        return Relation((Outcome.ANSWERED,) * len(keys), pairs, apart=conflicting_pairs(pairs))
        yield  # Makes this method a generator.


class ReasoningGymOptions(Options):
    """Options of the `reasoning_gym` equivalence."""

    task: str
    """The reasoning-gym task whose scorer compares the answers. Only tasks whose scorer can compare two answers without
    the original problem are supported.
    """

    @field_validator("task")
    @classmethod
    def _check_task(cls, value: str) -> str:
        if problem := check_task(value):
            raise ValueError(problem)
        return value


class ReasoningGym(Equivalence):
    """Compares answers with the scoring function of a reasoning-gym task.

    Two answers are equivalent if each gets full marks when the other is used as the label.
    """

    preload = ("quorum.voting.answers.reasoning_gym_scorers:warm_up",)

    def relate(self, keys: Sequence[str]) -> Steps[Relation]:
        function = "quorum.voting.answers.reasoning_gym_scorers:same_by_scorer"
        return (yield from _compare_with_function(function, keys, first=(self._options.task,)))


class MathVerifyOptions(Options):
    """Options of the `math_verify` equivalence. Options that are passed to math-verify keep its names and defaults."""

    ignore_case: bool = False
    """Whether the text comparison that runs before math-verify ignores letter case."""
    strict: bool = True
    """Whether variable names must match and sets are distinguished from tuples."""
    float_rounding: Annotated[int, Field(ge=0)] = 6
    """The number of decimal places to which two numbers must agree."""
    numeric_precision: Annotated[int, Field(ge=1)] = 15
    """The number of significant digits used to evaluate expressions."""
    max_answer_characters: Annotated[int, Field(ge=1)] = 1000
    """Answers with more characters than this are compared only as text."""


class MathVerify(Equivalence):
    """Treats two answers as equivalent if math-verify finds them equal in either argument order.

    Each answer is first tested alone, by parsing it and comparing it with a plain number. If that test times out, the
    answer casts no vote and gets the outcome TIMED_OUT. If a comparison between two answers times out, the two count as
    unequal. An answer that math-verify cannot parse is compared only as text.
    """

    preload: tuple[str, ...] = ("quorum.voting.answers.mathematics:warm_up",)
    check = "quorum.voting.answers.comparison:check"
    """The "module:function" path of the function that tests, in a worker process, whether an answer can be parsed."""
    equal = "quorum.voting.answers.comparison:equal"
    _cased = ""

    def respecting_case(self, letters: str) -> Equivalence:
        made = copy(self)
        made._cased = letters
        return made

    def key(self, answer: str) -> str | None:
        return _key(answer, ignore_case=self._options.ignore_case)

    def relate(self, keys: Sequence[str]) -> Steps[Relation]:
        """Compare the normalized answers with math-verify. Answers too expensive to evaluate are compared as text."""
        short = [i for i, key in enumerate(keys) if len(key) <= self._options.max_answer_characters]
        short = [i for i in short if not is_literal(keys[i])]
        comparable = [i for i in short if is_comparable(keys[i])]
        found = (yield from self._compare_amounts(keys, comparable)) if len(comparable) > 1 else _unrelated(keys)
        forms = {i: layout_free_key(keys[i]) for i in sorted({*short}.difference(comparable))}
        pairs = found.pairs | _pairs_with_equal_forms(forms)
        apart = {(i, j) for i, j in pairs if differ_in_case(keys[i], keys[j], self._cased)}
        return replace(found, pairs=pairs - apart, apart=found.apart | apart)

    def _needs_rewriting(self, key: str) -> bool:
        """Return whether an amount without a scale word must be rewritten in plain notation to be compared."""
        return False

    def _compare_amounts(self, keys: Sequence[str], comparable: Sequence[int]) -> Steps[Relation]:
        """Compare the answers with their amounts in plain notation, and keep "3 cats" apart from "3 dogs"."""
        amounts = self._read_amounts(keys, comparable)
        products = find_products(keys)
        amounts = {i: amount for i, amount in amounts.items() if i not in products}
        plain = {i: one.latex for i, one in amounts.items() if one.is_scaled or self._needs_rewriting(keys[i])}
        found = yield from self._compare_in_workers([plain.get(i, key) for i, key in enumerate(keys)], comparable)
        rewritten = (pair for pair in combinations(amounts, 2) if not plain.keys().isdisjoint(pair))
        apart = {(i, j) for i, j in rewritten if amounts[i].counts_other_things(amounts[j])}
        apart |= find_false_matches(keys)
        return replace(found, pairs=found.pairs - apart, apart=found.apart | apart)

    def _read_amounts(self, keys: Sequence[str], comparable: Sequence[int]) -> dict[int, Amount]:
        amounts = {i: read_amount(keys[i]) for i in comparable if not keys[i].isdigit()}
        return {i: amount for i, amount in amounts.items() if amount is not None}

    def _pairs_to_compare(self, keys: Sequence[str], pairs: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """Return those of the index pairs on which math-verify may decide."""
        return pairs

    def _compare_in_workers(self, keys: Sequence[str], comparable: Sequence[int]) -> Steps[Relation]:
        options: MathVerifyOptions = self._options
        settings = (options.strict, options.float_rounding, options.numeric_precision)
        outcomes = [Outcome.ANSWERED] * len(keys)
        integers = {i for i in comparable if _PLAIN_INTEGER.fullmatch(keys[i])}
        readable = set(integers)
        if doubtful := [i for i in comparable if i not in integers]:
            checks = yield Ask(self.check, tuple((keys[i],) for i in doubtful), settings)
            for i, result in zip(doubtful, checks, strict=True):
                outcomes[i] = outcome_of(result)
                if result.value is True:
                    readable.add(i)
        pairs = [(i, j) for i, j in combinations(sorted(readable), 2) if not {i, j} <= integers or keys[i] == keys[j]]
        pairs = self._pairs_to_compare(keys, pairs)
        if not pairs:
            return Relation(tuple(outcomes), _NONE)
        results = yield Ask(self.equal, tuple((keys[i], keys[j]) for i, j in pairs), settings)
        return _relation(outcomes, pairs, results)


class Value(MathVerify):
    """Compares each answer in the way of its kind: as a Python value, with math-verify or as text.

    math-verify alone reads "AB" as a product and "1, 2" as a set, so it would equate them with "BA" and "2, 1".
    """

    equal = "quorum.voting.answers.comparison:equal_in_order"

    def key(self, answer: str) -> str | None:
        key = super().key(answer)
        return key and (key if is_literal(key) else as_negative(key))

    def relate(self, keys: Sequence[str]) -> Steps[Relation]:
        found = yield from super().relate(keys)
        limit = self._options.max_answer_characters
        forms = {i: key if key.isdigit() or len(key) > limit else compared_text(key) for i, key in enumerate(keys)}
        literals = compare_literals(keys)
        unequal = {pair for pair, is_equal in literals.items() if not is_equal}
        alike = _pairs_with_equal_forms(forms).union(literals) - unequal
        pairs = (found.pairs | alike) - unequal
        if pairs == found.pairs:
            return found
        return replace(found, pairs=pairs, apart=found.apart - alike | conflicting_pairs(pairs))

    def _compare_in_workers(self, keys: Sequence[str], comparable: Sequence[int]) -> Steps[Relation]:
        """Compare plain numbers in this process, unless rounding could matter. The workers take seconds to start."""
        values = {i: numeric_value(keys[i]) for i in comparable if _PLAIN_NUMBER.fullmatch(keys[i])}
        numbers = {i: Fraction(value) for i, value in values.items() if value is not None}
        kinds = {i: kind_of(keys[i]) for i in comparable if i not in numbers}
        others = [i for i, kind in kinds.items() if kind is not Kind.TEXT]
        rounding = Fraction(2, 10**self._options.float_rounding)
        gaps = (high - low for low, high in consecutive(sorted(set(numbers.values()))))
        has_formula = Kind.MATHEMATICS in kinds.values()
        if has_formula or any(gap < rounding for gap in gaps):
            return (yield from super()._compare_in_workers(keys, sorted([*numbers, *others])))
        return Relation((Outcome.ANSWERED,) * len(keys), _pairs_with_equal_forms(numbers))

    def _needs_rewriting(self, key: str) -> bool:
        if numeric_value(key) is not None or is_code(key):
            return False
        may_be_list = "," in key and key[-1].isdigit() and alternative_reading(key) is not None
        return not may_be_list

    def _pairs_to_compare(self, keys: Sequence[str], pairs: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """Compare words only with formulas, because "ab" equals "a*b" but not "ba"."""
        compared = set[int]().union(*pairs)
        numbers = {i for i in compared if _PLAIN_NUMBER.fullmatch(keys[i])}
        words = {i for i in compared - numbers if kind_of(keys[i]) is Kind.WORDS}
        plain = numbers | words
        return [pair for pair in pairs if words.isdisjoint(pair) or not plain.issuperset(pair)] if words else pairs


def _pairs_with_equal_forms(forms: Mapping[int, Hashable]) -> frozenset[tuple[int, int]]:
    """Return the pairs (i, j), with i < j, of the indices that have equal forms."""
    if len(set(forms.values())) == len(forms):
        return _NONE
    indices: dict[Hashable, list[int]] = {}
    for i in sorted(forms):
        indices.setdefault(forms[i], []).append(i)
    return frozenset(pair for alike in indices.values() for pair in combinations(alike, 2))


class SqlOptions(Options):
    """Options of the `sql` equivalence. Set either `databases` or `column`."""

    databases: tuple[str, ...] = ()
    """The paths of the SQLite files on which the queries of all prompts run."""
    column: str | None = None
    """The data column that holds the path of each prompt's SQLite file or of its folder, or a list of such paths."""
    directory: str = "."
    """The directory at which relative database paths start."""
    ordered: bool = False
    """Whether the order of the rows always counts. Otherwise it counts between queries that have `ORDER BY`, and in
    accuracies if the ground truth has it.
    """
    ignore_column_order: bool = False
    """Whether two queries are equal if they return the same columns in a different order."""
    max_steps: Annotated[int, Field(ge=1000)] = 20_000_000
    """A query casts no vote if it needs more SQLite instructions than this, over all of its databases together."""
    max_rows: Annotated[int, Field(ge=1)] = 100_000
    """A query casts no vote if it returns more rows than this, over all of its databases together."""

    @field_validator("databases", mode="before")
    @classmethod
    def _accept_one_path(cls, value: Any) -> Any:
        return (value,) if isinstance(value, str) else value

    @model_validator(mode="after")
    def _check_one_source(self) -> Self:
        if bool(self.databases) == bool(self.column):
            raise ValueError(
                "The sql equivalence needs exactly one of two options. Set `databases` to the SQLite files for all "
                "prompts, or set `column` to the data column that names each prompt's files."
            )
        return self


class Sql(Equivalence):
    """Treats two SQL queries as equivalent if they return the same rows on each of the prompt's SQLite databases.

    A query casts no vote if it fails, exceeds a limit or reads no table. An empty result is an ineligible answer.
    """

    preload = ("quorum.voting.answers.sql_execution",)

    def __init__(self, options: SqlOptions, databases: tuple[Database, ...] = ()) -> None:
        super().__init__(options)
        self._databases = databases

    @property
    def has_unique_answers(self) -> bool:
        return True

    @property
    def columns(self) -> tuple[str, ...]:
        return (self._options.column,) if self._options.column else ()

    def database_paths(self, columns: Mapping[str, Any]) -> list[Path]:
        """Return the paths of a prompt's databases, given its data columns. Raise `DataError` if it names none."""
        options: SqlOptions = self._options
        value = options.databases or columns.get(options.column or "")
        paths = [value] if isinstance(value, str | Path) else value
        if not (
            isinstance(paths, list | tuple) and paths and all(isinstance(one, str | Path) and one for one in paths)
        ):
            raise DataError(
                f"The data column {options.column!r} must hold the path of a SQLite file or a list of such paths, but "
                f"a prompt has {value!r}. Fill in the column, or correct voting.equivalence.options.column."
            )
        return [database_file(Path(options.directory, path)) for path in paths]

    def for_prompt(self, columns: Mapping[str, Any]) -> Sql:
        return Sql(self._options, tuple(map(find_database, self.database_paths(columns))))

    def key(self, answer: str) -> str | None:
        return extract_sql(answer) if "```" in answer else trim_query(answer)  # Ground truth may be in a code block.

    def relate(self, keys: Sequence[str]) -> Steps[Relation]:
        """Run each SQL query in `keys`, and return which pairs of queries give the same rows.

        `keys` may also hold the stored results of queries from earlier steps. These are compared without being run.
        """
        options: SqlOptions = self._options
        results = {key: key for key in keys if RESULT.fullmatch(key)}
        outcomes = dict.fromkeys(keys, Outcome.ANSWERED)
        if queries := [key for key in keys if key not in results]:
            databases = self._databases or self.for_prompt({})._databases
            settings = (databases, options.ordered, options.max_steps, options.max_rows, options.ignore_column_order)
            jobs = yield Ask(
                "quorum.voting.answers.sql_execution:run_query", tuple((query,) for query in queries), settings
            )
            for query, job in zip(queries, jobs, strict=True):
                outcome, summary = job.value if job.status is JobStatus.DONE else (outcome_of(job), None)
                outcomes[query] = Outcome(outcome)
                if summary is not None:
                    results[query] = summary
        pairs = _equal_results({i: results[key] for i, key in enumerate(keys) if key in results})
        return Relation(tuple(outcomes.values()), pairs, results=results)


def _equal_results(summaries: Mapping[int, str]) -> frozenset[tuple[int, int]]:
    """Return the index pairs of the queries that vote together, given the summary of each query's result.

    If queries sort the same rows in different ways, a query without an order joins none of them. It would otherwise
    decide the vote between the orders.
    """
    parts = {i: split_order(summary) for i, summary in summaries.items()}
    num_orders = Counter(rows for rows, order in set(parts.values()) if order)
    compared = {i: (rows, order if num_orders[rows] > 1 else "") for i, (rows, order) in parts.items()}
    return _pairs_with_equal_forms(compared)


def pairwise(function: Callable[[str, str], bool]) -> Entry[Any]:
    """Create an equivalence registry entry from a custom `function(first, second) -> bool`.

    The function runs in worker processes with a timeout and is called in both argument orders. It receives the answers
    without surrounding whitespace. Workers import it, so it must be defined at the top level of a module listed in
    `run.plugins`. An answer abstains if comparing it with itself fails or times out.

    Raises:
        ValueError: Worker processes would not be able to import the function.

    Example:
        >>> def same_letters(first: str, second: str) -> bool:
        ...     return sorted(first) == sorted(second)
        >>> entry = pairwise(same_letters)  # EQUIVALENCES["anagram"] = pairwise(same_letters)
    """
    if function.__module__ == "__main__" or not function.__qualname__.isidentifier():
        raise ValueError(
            f"Worker processes cannot import the function {function.__module__}:{function.__qualname__} that was "
            "passed to pairwise. Define it at the top level of a module, and list that module in run.plugins, "
            "plugins= or --plugin."
        )
    return Entry(lambda options: Pairwise(f"{function.__module__}:{function.__qualname__}"), Options)


class Pairwise(Equivalence):
    """Treats two answers as equivalent if a custom function returns True for either argument order."""

    def __init__(self, function: str) -> None:
        """Store the path of the function, given as "module:function". It is called as `function(first, second)`."""
        super().__init__()
        self.preload, self._function = (function.partition(":")[0],), function

    def relate(self, keys: Sequence[str]) -> Steps[Relation]:
        return (yield from _compare_with_function(self._function, keys, in_both_directions=True))


def _compare_with_function(
    function: str, keys: Sequence[str], *, first: tuple[str, ...] = (), in_both_directions: bool = False
) -> Steps[Relation]:
    """Compare the answers in `keys` pairwise in worker processes, and return which pairs are equal.

    Each answer is first compared with itself. If that call fails or times out, the answer casts no vote.

    Args:
        function: The comparison, as "module:function". It is called as `function(*first, one, other)`.
        keys: The distinct, normalized answers.
        first: Extra arguments that precede the two answers.
        in_both_directions: Whether to also call the function with the two answers swapped.
    """
    if len(keys) < 2:
        return _unrelated(keys)
    checks = yield Ask(function, tuple((*first, key, key) for key in keys))
    outcomes = tuple(map(outcome_of, checks))
    pairs = list(combinations([i for i, outcome in enumerate(outcomes) if outcome is Outcome.ANSWERED], 2))
    if not pairs:
        return Relation(outcomes, _NONE)
    asked = [(*first, keys[i], keys[j]) for i, j in pairs]
    if in_both_directions:
        asked += [(*first, keys[j], keys[i]) for i, j in pairs]
    results = yield Ask(function, tuple(asked))
    return _relation(outcomes, pairs * (1 + in_both_directions), results)


EQUIVALENCES: Registry = {
    "exact": Entry(Exact, ExactOptions),
    "math_verify": Entry(MathVerify, MathVerifyOptions),
    "numeric": Entry(Numeric, NumericOptions),
    "raw": Entry(Raw),
    "reasoning_gym": Entry(ReasoningGym, ReasoningGymOptions),
    "sql": Entry(Sql, SqlOptions),
    "value": Entry(Value, MathVerifyOptions),
}
"""The registry of equivalences. Calling `target(options)` on an entry returns an `Equivalence`."""
declare_built_ins("equivalence", EQUIVALENCES)


def make_equivalence(plugin: Plugin) -> Equivalence:
    """Build the configured equivalence.

    Raises:
        ConfigError: The name is unknown or the options are invalid.

    Example:
        >>> make_equivalence(Plugin(name="exact")).key(" $7$ ")
        '7'
    """
    target, options = choose(EQUIVALENCES, plugin, "voting.equivalence")
    made: Equivalence = target(options)
    return made


def _key(answer: str, *, ignore_case: bool = False) -> str | None:
    literal = read_literal(answer)
    if literal and not literal.may_be_mathematics:
        return literal.text.casefold() if ignore_case else literal.text
    return normalize(to_halfwidth(answer), ignore_case=ignore_case) or None


def _unrelated(keys: Sequence[str]) -> Relation:
    return Relation((Outcome.ANSWERED,) * len(keys), frozenset())


def outcome_of(result: JobResult) -> Outcome:
    """Translate the status of a worker job into the status of the answer it handled: ANSWERED, TIMED_OUT or ERROR."""
    if result.is_late:
        return Outcome.TIMED_OUT
    return Outcome.ERROR if result.status is JobStatus.ERROR else Outcome.ANSWERED


def _relation(outcomes: Sequence[Outcome], pairs: Sequence[tuple[int, int]], results: Sequence[JobResult]) -> Relation:
    judged = list(zip(pairs, results, strict=True))
    equal = frozenset(pair for pair, result in judged if result.value is True)
    undecided = frozenset(pair for pair, result in judged if outcome_of(result) is not Outcome.ANSWERED) - equal
    return Relation(tuple(outcomes), equal, len(undecided), conflicting_pairs(equal) - undecided)


def conflicting_pairs(pairs: Set[tuple[int, int]]) -> frozenset[tuple[int, int]]:
    """Return the index pairs of answers that are unequal, although both equal a third answer.

    For example, "25" and "0.25" both equal "25%", but clustering must not merge them. `pairs` holds the equal answers.

    Example:
        >>> conflicting_pairs({(0, 1), (1, 2)})
        frozenset({(0, 2)})
    """
    equals: dict[int, set[int]] = {}
    for i, j in pairs:
        equals.setdefault(i, set()).add(j)
        equals.setdefault(j, set()).add(i)
    others = (pair for pair in combinations(sorted(equals), 2) if pair not in pairs)
    return frozenset((i, j) for i, j in others if not equals[i].isdisjoint(equals[j]))
