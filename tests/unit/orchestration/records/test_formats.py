"""Tests that the reference pages list every column of a group file and define every metric."""

from __future__ import annotations

from pathlib import Path

from quorum.orchestration.monitoring.metrics import METRICS
from quorum.orchestration.records.group_table import COMPLETION, GROUP_SCHEMA

DOCS = Path(__file__).parents[4] / "docs" / "reference"
FORMATS, DEFINITIONS = ((DOCS / name).read_text() for name in ("formats.md", "metrics.md"))


def rows_of(text: str) -> list[list[str]]:
    """Return the cells of each table row that starts with a name in backticks, with the backticks removed."""
    lines = (line for line in text.splitlines() if line.startswith("| `"))
    rows = ([cell.strip() for cell in line.strip().strip("|").split("|")] for line in lines)
    return [[cells[0].strip("`"), *cells[1:]] for cells in rows]


def test_every_column_of_a_group_file_is_documented_in_order() -> None:
    names = [cells[0] for cells in rows_of(FORMATS)]
    start = names.index("step")
    assert names[start : start + len(GROUP_SCHEMA)] == GROUP_SCHEMA.names
    fields = names[start + len(GROUP_SCHEMA) :]
    assert fields[: len(list(COMPLETION))] == [field.name for field in COMPLETION]


def test_metric_tables_match_the_registry() -> None:
    tables = DEFINITIONS.split("| Metric | Unit | Meaning | Details |\n|---|---|---|---|\n")[1:]
    rows = [cells[:3] for table in tables for cells in rows_of(table.split("\n\n")[0])]
    assert rows == [[name, spec.unit, spec.help] for name, spec in METRICS.items()]


def test_every_vote_audit_and_evaluation_metric_has_a_detailed_definition() -> None:
    defined = {cells[0] for cells in rows_of(DEFINITIONS) if len(cells) == 4 and cells[3]}
    assert {name for name in METRICS if name.startswith(("vote/", "audit/", "eval/"))} - defined == set()
