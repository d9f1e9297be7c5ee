"""Tests that a table is split at its own separator, whatever its questions contain."""

from __future__ import annotations

import pytest

from quorum.configs.schema import DataSource
from quorum.data.sources.columns import describe
from quorum.data.sources.rows import columns_of

LIST = "Lena kauft 2 Äpfel, 3 Birnen, 4 Feigen. Wie viele sind es?"


@pytest.mark.parametrize(
    ("name", "text", "columns"),
    [
        ("a.tsv", f"Frage\tAntwort\n{LIST}\t9\n", ("Frage", "Antwort")),
        ("a.csv", f"Frage;Antwort\n{LIST};9\n", ("Frage", "Antwort")),
        ("a.tsv", f"Frage\n{LIST}\n", ("Frage",)),
        ("a.TSV", "question\tanswer\nSort zoo, text, ant\tant\n", ("question", "answer")),
        ("a.tsv", "question,answer\nWhat is\t1+1?,2\n", ("question", "answer")),
        ("a.tsv", f"{LIST}\t9\nUnd 2, 3?\t5\n", (LIST, "9")),
    ],
)
def test_columns_are_found_or_the_header_is_missed(tmp_path, name, text, columns):
    (tmp_path / name).write_text(text, "utf-8")
    assert columns_of(DataSource(path=str(tmp_path / name))) == columns
    assert ("header seems to be missing" in describe(columns, "prompt")) == (LIST in columns)
