"""SQL queries vote by their result, within limits, and can change no file."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import permutations
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorum.configs.schema import Plugin
from quorum.errors import ConfigError, DataError
from quorum.orchestration.guard.probe_set import answered, probe_metrics
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.orchestration.records.label_history import LabelHistory
from quorum.types import Outcome, Tally
from quorum.voting.answers import sql_execution
from quorum.voting.answers.sql_execution import MAX_HEAP_BYTES, find_database
from quorum.voting.api import Voting, vote
from quorum.voting.extractors.sql import extract_sql
from quorum.voting.inputs import with_columns
from quorum.voting.resolve import PromptPast, add_past_votes, check, resolve, update_vote_counts
from quorum.voting.rewards.reward_functions import load_functions
from tests.support.sql_databases import STAFF, create_staff
from tests.support.votes import section_of

NAMES = "SELECT name FROM staff"
WITH_BLANK_LINES = (
    f"{NAMES}\n\n-- adults\nWHERE age > 17",
    f"{NAMES}\n\n/* adults */\n\nWHERE age > 17",
    f"{NAMES}\n\nRIGHT JOIN cities USING (city)",
    f"WITH a AS ({NAMES}),\n\nb AS (SELECT * FROM a)\n\nSELECT * FROM b",
)
FOREVER = "WITH RECURSIVE n(i) AS (SELECT age FROM staff UNION ALL SELECT i + 1 FROM n) "


def sql_voting(extractor: str = "sql", **options) -> Voting:
    equivalence = {"name": "sql", "options": {"column": "db", **options}}
    return Voting(section_of(extractor=extractor, equivalence=equivalence, service={"num_workers": 1}))


@pytest.fixture(scope="module")
def voting() -> Iterator[Voting]:
    with sql_voting() as made:
        yield made


@pytest.fixture(scope="module")
def staff(tmp_path_factory) -> str:
    return create_staff(tmp_path_factory.mktemp("sql") / "staff #1?.db")


def tally(voting: Voting, databases, *texts: str) -> Tally:
    return voting.tally(with_columns([texts], {"db": [databases]}))[0]


@pytest.mark.parametrize(
    ("text", "query"),
    [
        (f"```sql\n{NAMES};\n```", NAMES),
        (f"```{NAMES}```", NAMES),
        (f"```sql\n-- names\n{NAMES}\n```", f"-- names\n{NAMES}"),
        (f"```sql\nSELECT 1\n```\nNo, wait.\n```SQL\n{NAMES}\n```\nOutput:\n```\nAnn\n```", NAMES),
        (f"```sql\n{NAMES}", NAMES),
        (f"```sql\n{NAMES}; DROP TABLE staff\n```", f"{NAMES}; DROP TABLE staff"),
        (f"Select the names:\n{NAMES};\nThe `SELECT name` part picks a column.", NAMES),
        (f"The query is: {NAMES}.\n\nIt's short.", NAMES),
        (f"Use `{NAMES}` for this.", NAMES),
        (f"<answer>{NAMES}</answer>", NAMES),
        ("Select name From staff", "Select name From staff"),
        (f"{NAMES}\n\nWHERE city = 'a;\n\nb'\n\nDone.", f"{NAMES}\n\nWHERE city = 'a;\n\nb'"),
        (f"WITH a(n) AS (\n{NAMES}\n)\n\nSELECT `n` FROM a", f"WITH a(n) AS (\n{NAMES}\n)\n\nSELECT `n` FROM a"),
        (f"{NAMES}\nThis returns the names.", NAMES),
        (f"{NAMES}\n**Explanation:** it's short.", NAMES),
        (f"The query is {NAMES};", NAMES),
        (f"**SQL:** {NAMES}", NAMES),
        (f"```sql\n{NAMES}\n```\nHere,\n```sql\nSELECT name\n```\npicks a column.", NAMES),
        (f"Use `{NAMES}`. Here `SELECT name` picks a column.", NAMES),
        (f"```sql\nSELECT age FROM staff\n```\nNo, wait.\n```sql\n{NAMES};\nDone.", NAMES),
        *((query, query) for query in WITH_BLANK_LINES),
        (f"<think>\n{NAMES}\n</think>I do not know.", None),
        ("With some care (and luck) you can select it.", None),
        ("```sql\nDELETE FROM staff\n```", None),
    ],
)
def test_extractor_finds_the_query(text: str, query: str | None) -> None:
    assert extract_sql(text) == query


@pytest.mark.timeout(60)
@pytest.mark.parametrize("piece", ["```", "select '", "with a ", "\n", " ", ":", "select /*", "`select ", "select;\n"])
def test_extractor_finishes_on_long_repetitive_text(piece: str) -> None:
    for start in ("", "select ", "```/*"):
        extract_sql(start + piece * 50_000)


@pytest.mark.timeout(60)
@pytest.mark.parametrize("piece", ["select\n\n/*\n", "select\n\n-- a: "])
def test_extractor_finishes_on_many_comments_after_blank_lines(piece: str) -> None:
    extract_sql(piece * 50_000)


@st.composite
def reformatted(draw, words: list[str]) -> str:
    """Write a query with random spacing, comments, letter case and surrounding text."""
    case, gaps = (
        draw(st.sampled_from([str.upper, str.lower])),
        st.sampled_from([" ", "\n", "\t  ", " /* ; */ ", " --'\n"]),
    )
    query = "".join((word if "'" in word else case(word)) + draw(gaps) for word in words)
    frames = ["{}", "{};", "```sql\n{}\n```", "Here:\n```\n{};\n```\nDone.", "Query: {};\nDone.", "<sql>{}</sql>"]
    return draw(st.sampled_from(frames)).format(query)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(data=st.data(), column=st.sampled_from(["name", "count(*)", "avg(age)"]), age=st.integers(20, 44))
def test_reformatting_never_changes_a_vote(voting: Voting, staff: str, data, column: str, age: int) -> None:
    queries = [f"SELECT {column} FROM staff WHERE city = 'Rome' AND age > {age}"] * 2 + ["SELECT city FROM staff"]
    plain = tally(voting, staff, *queries)
    changed = tally(voting, staff, *(data.draw(reformatted(query.split())) for query in queries))
    assert plain.cluster == changed.cluster == (0, 0, 1) and plain.answers == changed.answers


VALUES = st.one_of(
    st.none(), st.integers(-(2**62), 2**62), st.text("1a,'\n\u00e9 )(", max_size=3), st.binary(max_size=2)
)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(data=st.data(), rows=st.lists(st.tuples(VALUES, VALUES), min_size=1, max_size=8))
def test_a_changed_result_always_changes_the_vote(voting: Voting, tmp_path_factory, data, rows) -> None:
    rows = [*rows, (0, 0)]
    place = data.draw(st.integers(0, len(rows) - 2))
    value = data.draw(VALUES.filter(lambda value: value != rows[place][1]))
    tables = {
        "original": rows,
        "shuffled": data.draw(st.permutations(rows)),
        "edited": [*rows[:place], (rows[place][0], value), *rows[place + 1 :]],
        "shorter": rows[:place] + rows[place + 1 :],
        "longer": [*rows, rows[place]],
    }
    path = tmp_path_factory.mktemp("rows") / "rows.db"
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("PRAGMA synchronous=OFF")
        for name, content in tables.items():
            connection.execute(f"CREATE TABLE {name} (a, b)")
            connection.executemany(f"INSERT INTO {name} VALUES (?, ?)", content)
    assert tally(voting, str(path), *(f"SELECT * FROM {name}" for name in tables)).cluster == (0, 0, 1, 2, 3)


@pytest.mark.parametrize(
    ("first", "second", "are_equal"),
    [
        ("name", "name AS person", True),
        ("name, age", "age, name", False),
        ("age", "age * 1.0", True),
        ("age", "CAST(age AS TEXT)", False),
        ("age * 0.1 * 3", "age * 0.3", True),
        ("age / 3.0", "round(age / 3.0, 6)", False),
        ("age", "DISTINCT age", False),
        ("city", "coalesce(city, 'NULL')", False),
        ("name", "lower(name)", False),
        ("strftime('%Y', '2020-05-01', age || ' years')", "CAST(2020 + age AS TEXT)", True),
        ("(SELECT value FROM json_each(json_array(age)))", "age", True),
        ("CAST(x'ff' AS TEXT)", "CAST(x'fe' AS TEXT)", False),
    ],
)
def test_which_results_are_equal(voting: Voting, staff: str, first: str, second: str, are_equal: bool) -> None:
    made = tally(voting, staff, f"SELECT {first} FROM staff", f"SELECT {second} FROM staff")
    assert made.cluster == (0, 0 if are_equal else 1)


@pytest.mark.slow
def test_row_order_always_counts_on_request(voting: Voting, staff: str) -> None:
    queries = (NAMES, f"{NAMES} ORDER BY name DESC")
    with sql_voting(ordered=True) as ordered:
        assert (tally(voting, staff, *queries).cluster, tally(ordered, staff, *queries).cluster) == ((0, 0), (0, 1))


@pytest.mark.parametrize(
    ("endings", "clusters"),
    [
        (["ORDER BY name DESC", "order\nby 1 desc", "ORDER BY name"], (0, 0, 1)),
        (["ORDER BY name DESC", "ORDER BY name", "", "WHERE 1"], (0, 1, 2, 2)),
        (["ORDER BY name DESC", "-- ORDER BY name", "WHERE name != 'order by'"], (0, 0, 0)),
        (["ORDER BY name DESC", f"WHERE name IN ({NAMES} ORDER BY name)"], (0, 0)),
    ],
)
def test_row_order_counts_between_queries_that_sort(voting: Voting, staff: str, endings, clusters) -> None:
    assert tally(voting, staff, *(f"{NAMES} {ending}" for ending in endings)).cluster == clusters


def test_ground_truth_that_sorts_rejects_another_order(staff: str) -> None:
    section = section_of(extractor="sql", equivalence={"name": "sql", "options": {"databases": [staff]}})
    queries = [f"{NAMES} ORDER BY 1 DESC", f"{NAMES} ORDER BY name", NAMES]
    with Grader(section) as grader:
        verdicts = grader.grade_prompts([("a", [f"{NAMES} ORDER BY name DESC"], queries), ("b", [NAMES], queries)])
    assert verdicts == [[True, False, False], [True, True, True]]


@pytest.mark.parametrize(
    "query",
    [
        *(f"SELECT {items} FROM staff" for items in ('"wage"', 'age, "wage" AS n', 'count(DISTINCT "wage")')),
        'SELECT age * "rtae" FROM staff',
        'SELECT * FROM (SELECT "wage" FROM staff)',
        f'{NAMES} ORDER BY "aeg"',
        'SELECT count(*) FROM staff GROUP BY "ctiy"',
    ],
)
def test_misspelled_name_in_double_quotes_casts_no_vote(voting: Voting, staff: str, query: str) -> None:
    assert tally(voting, staff, query).outcomes == (Outcome.INVALID,)


@pytest.mark.parametrize(
    "query",
    [
        f'{NAMES} WHERE name != "Zed" AND name NOT IN ("Xi", "Yu")',
        'SELECT "Dr " || name, coalesce(city, "none"), strftime("%Y", "2020-01-01") FROM staff',
        'SELECT CASE WHEN name IN ("Xi") THEN "yes" ELSE "no" END FROM staff',
    ],
)
def test_string_in_double_quotes_is_still_a_string(voting: Voting, staff: str, query: str) -> None:
    assert tally(voting, staff, query, query.replace('"', "'")).cluster == (0, 0)


@pytest.mark.parametrize(
    "query",
    [
        "SELECT wage FROM staff",
        "SELECT 4",
        "WITH t AS (SELECT 4) SELECT count(*) FROM t",
        "SELECT name FROM sqlite_master",
        f"{NAMES} WHERE name = '\0'",
        f"{NAMES} WHERE age = ?",
        *(
            f"SELECT {value} FROM staff"
            for value in ("RANDOM()", "CURRENT_DATE", "date()", "strftime('%Y')", "date('N' || 'ow')")
        ),
        "SELECT datetime(0, 'unixepoch', 'localtime') FROM staff",
    ],
)
def test_failing_constant_and_unrepeatable_queries_abstain(voting: Voting, staff: str, query: str) -> None:
    assert tally(voting, staff, query, query, NAMES).outcomes == (Outcome.INVALID, Outcome.INVALID, Outcome.ANSWERED)


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_endless_and_memory_hungry_queries_abstain_under_the_cap(staff: str) -> None:
    queries = [
        FOREVER + "SELECT count(*) FROM n",
        FOREVER + "SELECT i FROM n",
        FOREVER + "SELECT zeroblob(1000000) FROM n",
        FOREVER + "SELECT zeroblob(1000000) || i FROM n ORDER BY 1",
        "SELECT zeroblob(900000000) FROM staff",
    ]
    section = sql_voting(max_steps=1_000_000, max_rows=1000).section
    # With this much CPU time, only the limits on instructions, rows and memory can end a query.
    service = section.service.model_copy(update={"cpu_seconds": 600.0, "group_seconds": 600.0})
    with Voting(section.model_copy(update={"service": service})) as voting:
        made = tally(voting, staff, *queries, NAMES)
        statuses = [Path(f"/proc/{pid}/status").read_text() for pid in voting.pids]
    assert made.outcomes == (*[Outcome.TIMED_OUT] * len(queries), Outcome.ANSWERED)
    peaks = [int(status.partition("VmHWM:")[2].split()[0]) * 1024 for status in statuses]
    assert MAX_HEAP_BYTES / 2 < max(peaks) < peaks[0] + 1.5 * MAX_HEAP_BYTES


@pytest.mark.parametrize("journal_mode", ["DELETE", "WAL"])
def test_no_statement_creates_or_changes_a_file(tmp_path: Path, monkeypatch, journal_mode: str) -> None:
    path, other = create_staff(tmp_path / "a.db", journal_mode=journal_mode), create_staff(tmp_path / "b.db")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SQLITE_TMPDIR", str(tmp_path))
    statements = [
        "DELETE FROM staff RETURNING name",
        "WITH t AS (SELECT 1) UPDATE staff SET age = 0 RETURNING name",
        "INSERT INTO staff SELECT * FROM staff RETURNING name",
        "DROP TABLE staff",
        "CREATE TEMP TABLE t AS SELECT * FROM staff",
        "ATTACH 'new.db' AS new",
        f"ATTACH '{other}' AS other",
        "VACUUM INTO 'copy.db'",
        "PRAGMA journal_mode=WAL",
        "SELECT file FROM pragma_database_list, staff",
        "SELECT load_extension('missing'), name FROM staff",
        f"{NAMES}; DELETE FROM staff",
    ]
    large_sort = FOREVER.replace("FROM n)", "FROM n LIMIT 40)") + "SELECT i FROM n ORDER BY zeroblob(500000) || i"

    def snapshot() -> tuple:
        """Include the directory's time, which changes even if a temporary file is deleted again."""
        return tmp_path.stat().st_mtime_ns, {file.name: file.read_bytes() for file in tmp_path.iterdir()}

    before = snapshot()
    with sql_voting(extractor="text") as voting:
        made = tally(voting, path, *statements, large_sort, NAMES)
    assert made.outcomes == (*[Outcome.INVALID] * len(statements), Outcome.ANSWERED, Outcome.ANSWERED)
    assert snapshot() == before


def test_results_belong_to_the_database(voting: Voting, staff: str, tmp_path: Path) -> None:
    queries = (f"{NAMES} WHERE age > 40", f"{NAMES} WHERE age > 35")
    other = create_staff(tmp_path / "other.db", [("Ed", "Rome", 38)])
    assert [tally(voting, one, *queries).cluster for one in (staff, other, [staff, other])] == [(0, 0), (-1, 0), (0, 1)]
    assert tally(voting, Path(other), *queries).cluster == (-1, 0)
    Path(other).unlink()
    create_staff(Path(other), STAFF * 200)
    assert tally(voting, other, *queries).cluster == (0, 0)


def test_the_label_is_a_query_and_the_answers_are_results(staff: str) -> None:
    texts = ["SELECT count(*) FROM staff", "select count(name) from staff;", "SELECT count(city) FROM staff", "No idea"]
    [made] = vote([texts], extractor="sql", equivalence=Plugin(name="sql", options={"databases": staff}))
    assert (made.pseudo_label, made.rewards.tolist()) == (texts[0], [1, 1, 0, 0])
    assert [answer and answer.partition(" #")[0] for answer in made.answers] == [
        "1 row: 4",
        "1 row: 4",
        "1 row: 3",
        None,
    ]


def test_guard_metrics_compare_results_and_not_spellings(voting: Voting, staff: str) -> None:
    before = [tally(voting, staff, query, query) for query in (NAMES, "SELECT age FROM staff")]
    after = [tally(voting, staff, query, query) for query in (NAMES.lower(), f"{NAMES} ORDER BY age")]
    baseline = answered(before, ["names", "ages"])
    metrics = probe_metrics(after, ["names", "ages"], baseline, baseline.majorities)
    assert [metrics[f"eval/{name}"] for name in ("health", "label_flip_share", "modal_answer_share")] == [0.5, 0.5, 1]


@pytest.mark.parametrize("query", [NAMES.lower(), f"{NAMES} ORDER BY name DESC"])
def test_earlier_votes_count_for_another_spelling(voting: Voting, staff: str, query: str) -> None:
    past = PromptPast(votes=update_vote_counts({}, tally(voting, staff, NAMES, NAMES, NAMES)))
    now = tally(voting, staff, "SELECT age FROM staff", "SELECT age FROM staff", query)
    section = section_of(**{**voting.section.model_dump(), "labels": "remembered"})
    assert check(section) == []
    assert resolve([add_past_votes(now, past)], section)[0].pseudo_label == query


def test_a_label_flips_only_if_its_result_changes(voting: Voting, staff: str) -> None:
    queries = (NAMES, NAMES.lower(), "SELECT age FROM staff", "SELECT age FROM staff ORDER BY 1")
    tallies = [tally(voting, staff, query, query) for query in queries]
    history = LabelHistory()
    visits = history.visit_groups(["p"] * 4, tallies, resolve(tallies, voting.section))
    assert [visit.has_flipped for visit in visits] == [None, False, True, False]
    assert history.visit("p", set(), NAMES) is None, "a given label that no completion matches"


def test_a_reward_function_never_gets_a_result_as_its_label(staff: str) -> None:
    def same_text(completions, solution, **_):
        return [float(text == query) for text, query in zip(completions, solution, strict=True)]

    settings = {"extractor": "sql", "equivalence": {"name": "sql", "options": {"databases": staff}}}
    [made] = vote([[NAMES, NAMES, NAMES.lower()]], rewards=[same_text], **settings)
    assert made.rewards.tolist() == [1, 1, 0]
    remembered = section_of(labels="remembered", rewards=["python:same_text"], **settings)
    with pytest.raises(ConfigError, match="needs the winning SQL query"):
        load_functions(remembered, {"python:same_text": same_text})


@pytest.mark.parametrize("rule", ["srt_compat", "ttrl_compat", "consensus", "fields"])
def test_rules_that_would_compare_result_summaries_are_refused(voting: Voting, rule: str) -> None:
    [problem] = check(voting.section.model_copy(update={"rule": Plugin(name=rule)}))
    assert "cannot reward the query results" in problem


def test_ground_truth_in_a_code_block_is_a_query(voting: Voting) -> None:
    assert voting.key(f"```sql\n{NAMES};\n```") == NAMES


def test_unusable_databases_are_errors(voting: Voting, tmp_path: Path) -> None:
    (tmp_path / "text.db").write_text("name,city\n" * 20)
    (tmp_path / "empty.db").touch()
    messages = {"missing.db": "No such file", "text.db": "not a database", "empty.db": "one table", ".": "one table"}
    for name, message in messages.items():
        with pytest.raises(DataError, match=message):
            tally(voting, str(tmp_path / name), "no query")
    for value in (None, "", [], 3, [3]):
        with pytest.raises(DataError, match="column 'db' must hold the path"):
            tally(voting, value, NAMES)
    with pytest.raises(ConfigError, match="exactly one of two options"):
        vote([[NAMES]], equivalence="sql")
    assert sorted(file.name for file in tmp_path.iterdir()) == ["empty.db", "text.db"]


def test_a_damaged_file_is_not_mistaken_for_a_wrong_query(voting: Voting, tmp_path: Path) -> None:
    content = Path(create_staff(tmp_path / "whole.db", STAFF * 500)).read_bytes()
    (tmp_path / "cut.db").write_bytes(content[:8192])
    (tmp_path / "damaged.db").write_bytes(content[:8192].ljust(len(content), b"\0"))
    with pytest.raises(DataError, match="malformed"):
        tally(voting, str(tmp_path / "cut.db"), NAMES)
    assert tally(voting, str(tmp_path / "damaged.db"), NAMES).outcomes == (Outcome.ERROR,)


def test_changes_in_a_write_ahead_log_are_not_ignored(tmp_path: Path) -> None:
    path = Path(create_staff(tmp_path / "a.db", journal_mode="WAL"))
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("DELETE FROM staff")
        with pytest.raises(DataError, match=r"only in a\.db-wal"):
            find_database(path)
    assert find_database(path).path == str(path)


def test_missing_failing_and_empty_queries_have_different_outcomes(voting: Voting, staff: str) -> None:
    texts = ("No idea.", "SELECT wage FROM staff", f"{NAMES} WHERE age = 0")
    assert tally(voting, staff, *texts).outcomes == (Outcome.UNPARSED, Outcome.INVALID, Outcome.INELIGIBLE)


def test_date_functions_on_a_large_table_run_in_sqlite(tmp_path: Path, monkeypatch) -> None:
    database = find_database(Path(create_staff(tmp_path / "a.db", [("", "2021-05-01", n) for n in range(3000)])))
    calls, call = [], sql_execution._call_date_function
    monkeypatch.setattr(sql_execution, "_call_date_function", lambda *given: calls.append(given) or call(*given))
    monkeypatch.setattr(sql_execution, "MAX_HEAP_BYTES", 0)  # The limit would apply to this whole process.

    def run(value: str) -> tuple[str, str | None]:
        return sql_execution.run_query(f"SELECT {value} FROM staff", [database], False, 10**6, 3000)

    assert run("strftime('%Y', city)") == run("'2021'") and run("'2021'")[0] == "answered" and len(calls) < 300
    for late in ("date('NOW')", "date()", "strftime('%Y')", "date(city, 'localtime')"):
        assert run(f"CASE WHEN age < 2999 THEN date(city) ELSE {late} END") == ("invalid", None)


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [False, True])
def test_column_order_is_ignored_on_request(tmp_path: Path, ordered: bool) -> None:
    path = create_staff(tmp_path / "a.db", [("a", "b", 1), ("b", "c", 1), ("c", "a", 1)])
    columns = [", ".join(one) for one in permutations(("name", "city", "age", "age"))]
    others = ["name, name, age, age", "min(name, city), max(name, city), age, age", "name, city, age"]
    with sql_voting(ignore_column_order=True, ordered=ordered) as voting:
        made = tally(voting, path, *(f"SELECT {one} FROM staff" for one in columns + others))
    assert made.cluster == (*[0] * 24, 1, 2, 3)


@pytest.mark.slow
def test_folder_stands_for_its_database(voting: Voting, tmp_path: Path) -> None:
    create_staff(tmp_path / "other.db", STAFF[:1])
    assert tally(voting, str(tmp_path), NAMES).answers[0].startswith("1 row:")
    create_staff(tmp_path / f"{tmp_path.name}.sqlite")
    assert tally(voting, str(tmp_path), NAMES).answers[0].startswith("4 rows:")
