"""A database that a run cannot read, or that a job would not upload, is an error before anything starts."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.jobs.upload_checks import check_needed_files
from quorum.orchestration.setup.checks.database_checks import database_paths, sql_notes
from tests.support.sql_databases import create_staff


def config_with(options: str, columns: str = "[db]") -> RunConfig:
    equivalence = f"voting.equivalence={{name: sql, options: {options}}}"
    data = ["data.train=[{path: prompts.jsonl}]", "evaluation.data=[]"]
    return load_run_config("demo", [equivalence, f"voting.columns={columns}", *data])


def test_the_database_column_must_reach_voting() -> None:
    with pytest.raises(ConfigError, match=r"Set voting.columns=\[unit,db\]"):
        database_paths(config_with("{column: db}", "[unit]").voting, [])


def test_queries_that_are_compared_as_text_get_a_warning() -> None:
    [note] = sql_notes(load_run_config("demo", ["voting.extractor=sql"]))
    assert "does not run queries" in note and sql_notes(load_run_config("demo", [])) == []
    by_result = "voting.equivalence={name: sql, options: {databases: a.db}}"
    assert sql_notes(load_run_config("demo", ["voting.extractor=sql", by_result])) == []


@pytest.mark.parametrize("options", ["{column: db, directory: files}", "{databases: files/staff.db}"])
def test_a_database_that_the_upload_omits_is_an_error(tmp_path: Path, options: str) -> None:
    (tmp_path / "files").mkdir()
    create_staff(tmp_path / "files/staff.db")
    (tmp_path / "prompts.jsonl").write_text(json.dumps({"prompt": "Who?", "db": "staff.db"}))
    check_needed_files(config_with(options), "demo", tmp_path)
    (tmp_path / ".gitignore").write_text("*.db\n")
    with pytest.raises(ConfigError, match=r"voting.equivalence needs files/staff.db, which the upload leaves out"):
        check_needed_files(config_with(options), "demo", tmp_path)
