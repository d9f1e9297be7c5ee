"""Tests of the checks that `quorum export` makes before it starts the learner."""

from pathlib import Path

import pytest

from quorum.configs.load import load_config
from quorum.errors import DataError
from quorum.orchestration.driver import export_model
from quorum.orchestration.records.run_dir import RunDir


def test_export_without_the_base_model_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    words = [f"run.dir={tmp_path / 'run'}", f"model.path={tmp_path / 'gone'}", "learner.lora.rank=4"]
    run = RunDir.create(load_config("demo", words))
    monkeypatch.setattr(export_model, "latest_checkpoint", lambda path: (path / "checkpoints/step-000001", None))
    with run.recording_end(), pytest.raises(DataError, match=r"without the base model.*gone: no such model directory"):
        export_model.export(str(run.path), tmp_path / "out")
    assert not (tmp_path / "out").exists()
