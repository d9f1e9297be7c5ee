"""Runs model-written SQL queries on SQLite files, and summarizes each result as one line of text.

Several independent measures keep a query from changing anything:

- The file is opened read-only and immutable, so SQLite creates no journal, lock or shared-memory file.
- An authorizer refuses every statement except a query. That includes ATTACH, VACUUM and PRAGMA.
- No database can be attached, temporary tables stay in memory, and extensions cannot be loaded.

The limits count SQLite instructions, rows and bytes instead of time, so machine load does not change a result.
"""

from __future__ import annotations

import hashlib
import os
import re
import sqlite3
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import cache, lru_cache, partial
from itertools import chain, groupby, islice, permutations, product
from pathlib import Path
from typing import Any, NamedTuple

from quorum.errors import DataError
from quorum.types import Outcome

from .sql_text import asks_for_order, with_strict_names

MAX_HEAP_BYTES = 256 << 20
"""The memory that SQLite may allocate in a worker process, for example to sort rows."""
MAX_VALUE_BYTES = 4 << 20
"""The size limit of a single string or blob."""
MAX_RESULT_BYTES = 32 << 20
"""The limit on the total length of the strings and blobs that a query returns."""
SIGNIFICANT_DIGITS = 12
"""Fractional numbers are rounded to this many digits, because a sum's last digits depend on the order of its terms."""
RESULT = re.compile(r"[0-9]+ rows?: .* #[0-9a-f]{16}")
"""Matches the result summaries that `run_query` returns."""
_WITH_ORDER = re.compile(r"(.* #[0-9a-f]{16}) order #([0-9a-f]{16})")
_PREVIEW_ROWS, _PREVIEW_CHARACTERS = 3, 80
_STEPS_PER_CHECK = 1000
_QUERY_ACTIONS = (sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE)
# The outcome to report for an exceeded limit or a damaged file. Any other error code means an invalid query.
_OUTCOMES = {
    **dict.fromkeys((sqlite3.SQLITE_INTERRUPT, sqlite3.SQLITE_TOOBIG), Outcome.TIMED_OUT),
    **dict.fromkeys((sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_IOERR), Outcome.ERROR),
}
_REFUSED_FUNCTIONS = re.compile(
    r"random(blob)?|current_(date|time|timestamp)|load_extension|fts3_tokenizer|sqlite_\w+", re.IGNORECASE
)
"""Matches the functions that load code, or whose value depends on chance, the clock or the SQLite installation."""
_DATE_FUNCTIONS = ("date", "time", "datetime", "julianday", "unixepoch", "strftime", "timediff")
_CLOCK_ARGUMENTS = frozenset({"now", "localtime", "utc", "subsec", "subsecond"})
"""The arguments that can make a date function read the clock or the machine's time zone."""
_MAY_READ_CLOCK = re.compile(rf"""['"](?:{"|".join(sorted(_CLOCK_ARGUMENTS))})['"]""", re.IGNORECASE)
_CHECKED_DATE_CALLS = 200
"""The number of date function calls whose arguments are checked, in a query that quotes none of `_CLOCK_ARGUMENTS`.

A checked call goes through Python and is many times slower. After these calls, the query restarts without the check.
"""
DATABASE_SUFFIXES = (".sqlite", ".sqlite3", ".db")
_MAX_COLUMN_ORDERS = 120
"""The limit on the orders that are tried for columns whose values do not tell them apart."""

Rows = list[tuple[str, ...]]
"""The result of a query on one database, with each value as text."""


class Database(NamedTuple):
    """The path, size and modification time of a SQLite file. A change to any of them invalidates cached results."""

    path: str
    size: int
    modified_ns: int


def database_file(path: Path) -> Path:
    """Return the database in the folder `path`, or `path` itself if it is not a folder.

    The database is the file that has the folder's name, as in Spider and BIRD, or else the folder's only SQLite file.

    Raises:
        DataError: The folder has no such file.
    """
    folder = os.path.expanduser(path)
    if not os.path.isdir(folder):
        return path
    files = [one for one in Path(folder).glob("*") if one.suffix in DATABASE_SUFFIXES]
    chosen = [one for one in files if one.stem == path.name] or files
    if len(chosen) != 1:
        raise DataError(
            f"The folder {path} must hold one SQLite database, but has {len(files)} files that end in "
            f"{' or '.join(DATABASE_SUFFIXES)}. Give the path of a database file with at least one table."
        )
    return path / chosen[0].name


def find_database(path: Path) -> Database:
    """Check that `path` is a complete SQLite database with at least one table, and return its absolute location.

    Raises:
        DataError: The file is missing, is not such a database, or has changes that are still in a journal file.
    """
    try:
        path = path.expanduser().resolve()
        status = path.stat()
        for journal in (Path(f"{path}-wal"), Path(f"{path}-journal")):
            if _has_pending_changes(journal):
                raise DataError(
                    f"The SQLite database {path} may have changes that are only in {journal.name}, which Quorum does "
                    "not read. Close all programs that use the database, then run `PRAGMA journal_mode=DELETE` on it."
                )
        database = Database(str(path), status.st_size, status.st_mtime_ns)
        tables = _table_names(database) if path.is_file() else frozenset()
    except (OSError, ValueError, sqlite3.Error) as error:
        raise DataError(
            f"Cannot read the SQLite database {path}: {getattr(error, 'strerror', None) or error}. Check the path. "
            "Relative paths start at voting.equivalence.options.directory, which defaults to the working directory. "
            "On a cluster, every node needs the file."
        ) from error
    if not tables:
        raise DataError(f"{path} is not a SQLite database with at least one table. Give the path of a database file.")
    return database


def _has_pending_changes(journal: Path) -> bool:
    """Return whether a journal file is in use. SQLite deletes, empties or zeroes a journal that it no longer needs."""
    try:
        with journal.open("rb") as file:
            return any(file.read(8))
    except FileNotFoundError:
        return False


def _connect(database: Database) -> sqlite3.Connection:
    return sqlite3.connect(f"{Path(database.path).as_uri()}?mode=ro&immutable=1", uri=True, isolation_level=None)


@lru_cache(maxsize=4096)
def _table_names(database: Database) -> frozenset[str]:
    with closing(_connect(database)) as connection:
        rows = connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")
        return frozenset(name.lower() for (name,) in rows)


def run_query(
    query: str,
    databases: Sequence[Sequence[Any]],
    ordered: bool,
    max_steps: int,
    max_rows: int,
    ignore_column_order: bool = False,
) -> tuple[str, str | None]:
    """Run a query on each database and summarize the results. Call this function only in a worker process.

    Args:
        query: One SQL statement, which may be untrusted.
        databases: One (path, size, modification time) entry per database, as returned by `find_database`.
        ordered: Whether the order of the rows is part of the result, even if the query asks for none.
        max_steps: The limit on SQLite instructions, over all databases together.
        max_rows: The limit on returned rows, over all databases together.
        ignore_column_order: Whether results are equal if only the order of their columns differs.

    Returns:
        The value of an `Outcome`, and a summary such as "2 rows: 'Ann', 'Bob' #1f0c6e3a9b7d5c42". The summary shows the
        first rows and ends with a hash of all rows, so equal summaries mean equal results. It is None if the query
        fails, exceeds a limit, reads no table, or returns nothing but NULL on every database. In the last case, the
        outcome is INELIGIBLE. If the query sorts its rows, a hash of their order follows, as in "order #9b7d...".
    """
    query = with_strict_names(query)
    execution = _Execution(max_steps, max_rows)
    try:
        results = [execution.rows(query, Database(*database)) for database in databases]
    except MemoryError:
        return Outcome.TIMED_OUT.value, None
    except (sqlite3.Error, UnicodeError) as error:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF  # The higher bits only refine the kind of error.
        return _OUTCOMES.get(code, Outcome.INVALID).value, None
    if not execution.has_read_table:
        return Outcome.INVALID.value, None
    if not execution.has_value:
        return Outcome.INELIGIBLE.value, None
    summary = _canonical_summary(results, ordered, ignore_column_order)
    if not ordered and asks_for_order(query) and any(len(set(rows)) > 1 for rows in results):
        order = _canonical_summary(results, True, ignore_column_order).rpartition("#")[2]
        summary = f"{summary} order #{order}"
    return Outcome.ANSWERED.value, summary


def split_order(summary: str) -> tuple[str, str]:
    """Split the summary of a result into that of its rows and the hash of their order, which is "" if it has none."""
    found = _WITH_ORDER.fullmatch(summary)
    return (found[1], found[2]) if found else (summary, "")


def is_same_result(first: str, second: str) -> bool:
    """Return whether two summaries have the same rows, and the same order if both queries ask for one."""
    rows, order = split_order(first)
    other_rows, other_order = split_order(second)
    return rows == other_rows and (order == other_order or not order or not other_order)


def has_expected_result(summary: str, expected: str) -> bool:
    """Return whether a query has the ground truth's rows, and also its order if the ground truth asks for one."""
    rows, _ = split_order(summary)
    return expected in (summary, rows)


def _canonical_summary(results: list[Rows], ordered: bool, ignore_column_order: bool) -> str:
    candidates = _reorder_columns(results, ordered) if ignore_column_order else [results]
    return _summarize(min([_lines(rows, ordered) for rows in one] for one in candidates))


def _lines(rows: Rows, ordered: bool) -> list[str]:
    lines = [row[0] if len(row) == 1 else f"({', '.join(row)})" for row in rows]
    return lines if ordered else sorted(lines)


def _reorder_columns(results: list[Rows], ordered: bool) -> Iterator[list[Rows]]:
    """Yield a query's results with their columns in orders that do not depend on the order in the query.

    Columns are sorted by their content. Different columns can tie, as in a symmetric relation, and all their orders are
    then yielded. One order applies to all rows and all databases.
    """
    rows = list(chain.from_iterable(results))
    if len({len(row) for row in rows}) > 1:  # `SELECT *` on databases whose tables differ.
        yield results
        return
    contexts = [str(number) if ordered else ",".join(sorted(row)) for number, row in enumerate(rows)]
    copies = Counter(zip(*rows, strict=True))
    content = {column: (sorted(zip(column, contexts, strict=True)), count) for column, count in copies.items()}
    ties = [list(tied) for _, tied in groupby(sorted(copies, key=content.__getitem__), key=content.__getitem__)]
    orders = product(*(islice(permutations(tied), _MAX_COLUMN_ORDERS) for tied in ties))
    for order in islice(orders, _MAX_COLUMN_ORDERS):
        moved = zip(*(column for column in chain(*order) for _ in range(copies[column])), strict=True)
        yield [list(islice(moved, len(one))) for one in results]


def _summarize(results: Sequence[Sequence[str]]) -> str:
    """Summarize a query's rows on several databases in one line, such as "2 rows: 'Ann', 'Bob' #1f0c6e3a9b7d5c42".

    The line previews the first non-empty result. The hash at its end covers the rows from all databases.
    """
    digest = hashlib.blake2b(digest_size=8)
    for rows in results:
        digest.update("\n".join([str(len(rows)), *rows, ""]).encode())
    rows = next(rows for rows in results if rows)
    preview = ", ".join(row[: _PREVIEW_CHARACTERS + 1] for row in rows[:_PREVIEW_ROWS])
    more = " ..." if len(rows) > _PREVIEW_ROWS or len(preview) > _PREVIEW_CHARACTERS else ""
    return f"{len(rows)} row{'s' * (len(rows) > 1)}: {preview[:_PREVIEW_CHARACTERS]}{more} #{digest.hexdigest()}"


class _Execution:
    """Runs one query on its databases, and tracks how much of each limit is left."""

    def __init__(self, max_steps: int, max_rows: int) -> None:
        self._steps_left, self._rows_left, self._bytes_left = max_steps, max_rows, MAX_RESULT_BYTES
        self._tables: frozenset[str] = frozenset()
        self._checks_left = 0.0
        self.has_read_table = self.has_value = False

    def rows(self, query: str, database: Database) -> Rows:
        """Return the query's rows. Raise `MemoryError` if the result is too large, and `sqlite3.Error` on failure."""
        self._tables = _table_names(database)
        self._checks_left = float("inf") if _MAY_READ_CLOCK.search(query) else _CHECKED_DATE_CALLS
        limits = self._steps_left, self._rows_left, self._bytes_left
        try:
            return self._execute(query, database, checks_dates=True)
        except sqlite3.OperationalError:
            if self._checks_left >= 0:
                raise
        self._steps_left, self._rows_left, self._bytes_left = limits
        return self._execute(query, database, checks_dates=False)

    def _execute(self, query: str, database: Database, *, checks_dates: bool) -> Rows:
        with closing(_connect(database)) as connection:
            self._restrict(connection)
            for name in _DATE_FUNCTIONS:  # A call without a date reads the clock, so that form is always replaced.
                arity = -1 if checks_dates else int(name == "strftime")
                connection.create_function(name, arity, partial(self._check_date, name), deterministic=True)
            return [self._format_row(row) for row in connection.execute(query)]

    def _check_date(self, name: str, *arguments: Any) -> Any:
        self._checks_left -= 1
        if self._checks_left < 0:
            raise InterruptedError
        return _call_date_function(name, *arguments)

    def _restrict(self, connection: sqlite3.Connection) -> None:
        connection.executescript(
            f"PRAGMA temp_store=MEMORY; PRAGMA query_only=ON; PRAGMA hard_heap_limit={MAX_HEAP_BYTES};"
            # The authorizer would refuse the setup that these two functions need on first use.
            "SELECT 1 FROM json_each('[]'), json_tree('[]');"
        )
        connection.setlimit(sqlite3.SQLITE_LIMIT_ATTACHED, 0)
        connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MAX_VALUE_BYTES)
        connection.text_factory = partial(str, encoding="utf-8", errors="surrogateescape")
        connection.set_progress_handler(self._is_out_of_steps, _STEPS_PER_CHECK)
        connection.set_authorizer(self._authorize)

    def _is_out_of_steps(self) -> bool:
        self._steps_left -= _STEPS_PER_CHECK
        return self._steps_left < 0

    def _authorize(self, action: int, table: str | None, name: str | None, *_: str | None) -> int:
        if action == sqlite3.SQLITE_READ and (table or "").lower() in self._tables:
            self.has_read_table = True
        is_refused = action == sqlite3.SQLITE_FUNCTION and _REFUSED_FUNCTIONS.fullmatch(name or "")
        return sqlite3.SQLITE_OK if action in _QUERY_ACTIONS and not is_refused else sqlite3.SQLITE_DENY

    def _format_row(self, row: tuple[Any, ...]) -> tuple[str, ...]:
        self._rows_left -= 1
        self._bytes_left -= sum(len(value) if isinstance(value, str | bytes) else 8 for value in row)
        if self._rows_left < 0 or self._bytes_left < 0:
            raise MemoryError
        self.has_value = self.has_value or row.count(None) < len(row)
        return tuple(map(_format_value, row))


def _format_value(value: object) -> str:
    """Format a value so that equal numbers, such as 1 and 1.0, give the same text and different types do not."""
    if isinstance(value, float):
        rounded = value if value.is_integer() else float(f"{value:.{SIGNIFICANT_DIGITS}g}")
        return repr(int(rounded) if rounded.is_integer() else rounded)
    return "NULL" if value is None else repr(value)


def _call_date_function(name: str, *arguments: Any) -> Any:
    """Call one of SQLite's date functions. Raise `ValueError` if the call would read the clock or the time zone."""
    words = (value.decode("latin-1") if isinstance(value, bytes) else str(value) for value in arguments)
    has_no_date = len(arguments) <= (name == "strftime")
    if has_no_date or any(word.partition("\0")[0].lower() in _CLOCK_ARGUMENTS for word in words):
        raise ValueError(f"The SQL function {name} must not depend on the clock or the time zone. Pass a fixed date.")
    return _plain_connection().execute(f"SELECT {name}({', '.join('?' * len(arguments))})", arguments).fetchone()[0]


@cache
def _plain_connection() -> sqlite3.Connection:
    """Return a connection to an empty database, for calling SQLite's built-in date functions in their original form."""
    return sqlite3.connect(":memory:")
