"""Tests for the checks of `quorum experiment`, and for its output when a final stage fails."""

from __future__ import annotations

from pathlib import Path

import pytest
import typer

import quorum.experiments.runner as arms
import quorum.experiments.runner as offline
import quorum.experiments.runner as runner
from quorum.cli.experiment import experiment
from quorum.configs.yaml_text import write_yaml
from quorum.errors import ConfigError, DataError, StageError


def test_results_are_written_when_offline_training_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(*_: object) -> None:
        raise StageError("the measurement failed")

    monkeypatch.setattr(runner, "run_all", lambda runs, *_: [runner.Outcome(run) for run in runs])
    monkeypatch.setattr(arms, "check_inputs_exist", lambda runs: None)
    monkeypatch.setattr(offline, "check_offline", lambda loaded, runs: None)
    monkeypatch.setattr(offline, "finish_offline", fail)
    with pytest.raises(StageError, match="the measurement failed"):
        experiment("srt-vs-gold", out=tmp_path, seeds=1, overrides=[])
    assert (tmp_path / "srt-vs-gold.md").is_file()
    assert "RESULT " in capsys.readouterr().out


def test_publish_with_address_is_rejected_for_offline_arms(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--address"):
        experiment("srt-vs-gold", out=tmp_path, overrides=[], address="http://h:8265", publish=True, dry_run=True)


def test_missing_inputs_are_reported_before_any_run_starts(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    arms = {
        "one": [f"model.path={tmp_path}/one"],
        "two": ["data.train=[{path: runs/miniatures/walk-9/train.parquet}]"],
        "three": [f"voting.labels={{name: table, options: {{path: {tmp_path}/labels.parquet}}}}"],
    }
    (tmp_path / "mine.yaml").write_text(write_yaml({"title": "x", "base": "demo", "arms": arms}))
    with pytest.raises(DataError, match="labels.parquet"):
        experiment(str(tmp_path / "mine.yaml"), out=tmp_path / "out", dry_run=True)
    assert "two " in capsys.readouterr().out, "the runs are still listed"


def test_check_requires_a_variant_for_offline_presets(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "run.json").write_text("{}")
    preset = "paper/distill-groups-dapo"
    with pytest.raises(ConfigError, match="--variant"):
        experiment(check=str(tmp_path), preset=preset)
    with pytest.raises(typer.Exit):
        experiment(check=str(tmp_path), preset=preset, variant="dpo")
    assert capsys.readouterr().out.startswith("not measured: dpo: eval/average_accuracy")
