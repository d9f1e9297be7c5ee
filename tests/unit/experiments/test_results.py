"""Tests for finishing an experiment when an offline arm fails or an evaluation is not yet scored."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from quorum.configs.experiment import load_experiment
from quorum.errors import DataError
from quorum.experiments import runner as offline
from quorum.experiments.figures import FIGURES
from quorum.experiments.report import is_scored
from quorum.orchestration.records.jsonl import append_rows


def test_failed_offline_arm_does_not_block_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    _, experiment = load_experiment("srt-vs-gold", FIGURES)
    arms = [name for name, arm in experiment.arms.items() if arm.distill]
    runs: list[Any] = [
        SimpleNamespace(arm=arm, seed=0, name=arm, path=tmp_path / arm, measured_config=None) for arm in arms
    ]
    measured: list[Path] = []

    def distill(path: Path, *_: object, **__: object) -> None:
        if path.name == arms[0]:
            raise DataError("no pair")

    monkeypatch.setattr(offline, "distill", distill)
    monkeypatch.setattr(offline, "config_for", lambda config, model, path: path)
    monkeypatch.setattr(offline, "measure", lambda path, *_: measured.append(path))
    said: list[str] = []
    with pytest.raises(DataError, match="no pair"):
        offline.finish_offline(experiment, runs, said.append)
    assert len(arms) > 1 and [path.parent.name for path in measured] == arms[1:]
    assert said == [f"{arms[0]}: no pair"]


def test_run_is_scored_once_its_last_evaluation_is_audited(tmp_path: Path) -> None:
    (tmp_path / "groups").mkdir()
    (tmp_path / "audit").mkdir()
    for step in (0, 40):
        (tmp_path / "groups" / f"eval-step-{step:06d}.b00.i00.parquet").touch()
        assert not is_scored(tmp_path)
        append_rows(tmp_path / "audit" / "eval.jsonl", [{"step": step}])
        assert is_scored(tmp_path)
