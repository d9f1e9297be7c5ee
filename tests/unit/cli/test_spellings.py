"""Tests that alternative spellings of a command-line argument behave the same."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from quorum.cli.main import app
from quorum.offline import evaluate_model
from quorum.offline import replay as replay_span
from quorum.orchestration.driver import export_model
from quorum.orchestration.guard import guard as registry

RUNNER = CliRunner()
DETECTOR = """
from quorum.orchestration.guard.guard import DETECTORS
DETECTORS["of_mine"] = DETECTORS["reward"]
"""


@pytest.mark.parametrize("words", [["out"], ["--out", "out"]], ids=["by position", "by name"])
def test_export_takes_its_directory_either_way(monkeypatch: pytest.MonkeyPatch, words: list[str]) -> None:
    called = {}

    def export(run: str, out: str, *, step: int | None, overrides: list[str]) -> int:
        called.update(run=run, out=out, overrides=overrides)
        return 3

    monkeypatch.setattr(export_model, "export", export)
    result = RUNNER.invoke(app, ["export", "my-run", *words, "cluster.device=cpu"])
    assert result.exit_code == 0, result.output
    assert called == {"run": "my-run", "out": "out", "overrides": ["cluster.device=cpu"]}


@pytest.mark.parametrize("option", ["--n", "--completions"])
def test_completions_per_prompt_by_both_names(monkeypatch: pytest.MonkeyPatch, option: str) -> None:
    seen = []

    def evaluate(*_: str, num_completions: int, **__: object) -> SimpleNamespace:
        seen.append(num_completions)
        return SimpleNamespace(scores={}, path="runs/x", seed=0, data="data.jsonl")

    monkeypatch.setattr(evaluate_model, "evaluate", evaluate)
    assert RUNNER.invoke(app, ["eval", "model", "data.jsonl", option, "3"]).exit_code == 0
    assert seen == [3]


@pytest.mark.parametrize("words", [["learner.loss=gspo"], ["--set", "learner.loss=gspo"]])
def test_replay_accepts_setting_overrides(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, words: list[str]) -> None:
    seen = []

    def stop(_: Path, overrides: list[str], step: int) -> None:
        seen.extend(overrides)
        raise SystemExit(0)

    monkeypatch.setattr(replay_span, "replay_config", stop)
    (tmp_path / "config.yaml").write_text("")
    (tmp_path / "run.json").write_text("{}")
    RUNNER.invoke(app, ["replay", str(tmp_path), *words, "--steps", "0"])
    assert seen == ["learner.loss=gspo"]


def test_a_run_is_replayed_with_the_detectors_of_its_plug_ins(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(registry, "DETECTORS", dict(registry.DETECTORS))
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "my_detectors.py").write_text(DETECTOR)
    run = tmp_path / "run"
    run.mkdir()
    (run / "config.yaml").write_text(
        "run: {dir: r, plugins: [my_detectors]}\nmodel: {path: m}\ndata: {train: [{path: p.jsonl}]}\n"
        "guard: {detectors: [of_mine]}\n"
    )
    (run / "run.json").write_text("{}")
    rows = [{"step": step, "branch": 0, "incarnation": 0, "vote/reward_mean": 0.5} for step in range(3)]
    (run / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    result = RUNNER.invoke(app, ["guard", "--replay", str(run)])
    sys.modules.pop("my_detectors", None)
    assert result.exit_code == 0, result.output
    assert "of_mine" in result.output
