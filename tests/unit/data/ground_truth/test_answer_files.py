"""Tests of a separate CSV file of answers, which has no column of prompts to mark its header."""

import pytest

from quorum.configs.schema import DataSource, VotingSection
from quorum.data.ground_truth.references import load_references


@pytest.mark.parametrize("title", ["", "Answer key\n"])
def test_header_is_found_by_the_id_column(tmp_path, title):
    (tmp_path / "p.csv").write_text("id,prompt\n1,a\n2,b\n3,c\n")
    (tmp_path / "key.csv").write_text(f"{title}id,answer\n1,question\n2,command\n3,question\n")
    source = DataSource(path=str(tmp_path / "p.csv"), references=str(tmp_path / "key.csv"), columns={"id": "id"})
    assert len(load_references([source], VotingSection())) == 3
