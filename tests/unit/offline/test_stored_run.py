"""Tests that a run stored by release 5283677 is still read as that release read it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

from quorum import read_groups, read_ledger, read_metrics
from quorum.cli.main import app
from quorum.data.ground_truth.references import load_agreements
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import read_info
from quorum.types import Role
from tests.support.stored_run import unpack

RUN = "runs/old"


@pytest.fixture
def expected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    monkeypatch.chdir(tmp_path)
    return unpack(tmp_path)


def test_old_ledger_metrics_and_groups_are_readable(expected: dict[str, Any]) -> None:
    rows = [
        [row.group_id, row.step, str(row.end_state), list(row.versions), row.prompt_id, row.reward_hash]
        for row in read_ledger(RUN)
    ]
    assert rows == expected["ledger"][:6]
    metrics = {row["step"]: row for row in read_metrics(RUN).to_pylist()}
    for step in ("0", "1", "2"):
        assert {name: metrics[int(step)][name] for name in expected["metrics"][step]} == expected["metrics"][step]
    groups = read_groups(RUN).to_pylist()
    assert [group["prompt_id"] for group in groups] == [row[4] for row in rows]
    assert {len(group["completions"]) for group in groups} == {4}
    assert read_groups(RUN, role=Role.EVAL).num_rows == 6


def test_old_configuration_keeps_its_original_settings(expected: dict[str, Any]) -> None:
    config = stored_config(Path(RUN))
    assert (config.model.path, config.voting.extractor.name, config.learner.learning_rate) == (
        "base",
        "last_number",
        1e-3,
    )
    assert read_info(Path(RUN)).quorum_version == "0.1.0"


def test_first_override_of_a_resume_can_be_longer_than_a_file_name(expected: dict[str, Any]) -> None:
    folder = "b" * 250
    command = ["train", "--resume", RUN, f"run.baseline_dir={folder}", "run.num_steps=5", "--dry-run"]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0 and f"baseline_dir: {folder}" in result.output, result.output


def test_dry_run_of_a_resume_applies_the_resume_checks(expected: dict[str, Any]) -> None:
    """A finished run and changed training data are rejected."""
    finished = CliRunner().invoke(app, ["train", "--resume", RUN, "--dry-run"])
    assert "there is nothing to train" in " ".join(finished.output.split())
    command = ["train", "--resume", RUN, "run.num_steps=5", "--dry-run"]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0 and "first prompt" in result.output and "chat_template: auto\n" in result.output
    with Path("prompts.jsonl").open("a") as file:
        file.write('{"prompt": "one more"}\n')
    changed = CliRunner().invoke(app, command)
    assert "The training prompts in data.train differ from those that run" in " ".join(changed.output.split())


def test_voting_again_on_an_old_run_gives_the_same_rewards(expected: dict[str, Any]) -> None:
    result = CliRunner().invoke(app, ["vote", RUN, "--rule", "majority", "--out", "votes.parquet"])
    assert result.exit_code == 0, result.output
    made = {row["group_id"]: row for row in pq.read_table("votes.parquet").to_pylist()}
    for group in read_groups(RUN).to_pylist():
        again = made[group["group_id"]]
        assert (again["pseudo_label"], again["agreement"]) == (group["pseudo_label"], group["agreement"])
        assert again["rewards"] == (group["rewards"] or again["rewards"])


@pytest.mark.parametrize("words", [["report", RUN], ["guard", "--replay", RUN], ["guard", "--pick", RUN]])
def test_report_and_guard_commands_open_an_old_run(expected: dict[str, Any], words: list[str]) -> None:
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.output


def test_old_label_table_is_readable(expected: dict[str, Any]) -> None:
    agreements = load_agreements("labels/labels.parquet")
    assert len(agreements) == 12 and agreements["0b19ec01d5a4b4d6aebbb98905ddbfed"] == 0.25
