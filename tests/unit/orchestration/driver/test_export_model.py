"""Tests of the checks, the selection and the model card of an export."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorum.configs.load import load_config
from quorum.errors import DataError
from quorum.orchestration.driver import export_model
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.records.evaluation_identity import record_evaluation_settings
from quorum.orchestration.records.run_dir import RunDir
from quorum.types import Role
from tests.support.run_builder import close_step, evaluate, make_run, other_training_file

MODEL = Path(__file__).parents[4] / "data/demo/guessing"


def test_export_without_the_base_model_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    words = [f"run.dir={tmp_path / 'run'}", f"model.path={tmp_path / 'gone'}", "learner.lora.rank=4"]
    run = RunDir.create(load_config("demo", words))
    monkeypatch.setattr(export_model, "latest_checkpoint", lambda path: (path / "checkpoints/step-000001", None))
    with run.recording_end(), pytest.raises(DataError, match=r"without the base model.*gone: no such model directory"):
        export_model.export(str(run.path), tmp_path / "out")
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("truth", "grad_norm", "selected", "is_trained"),
    [
        ("7", 1.0, None, True),
        (None, 1.0, None, True),
        (None, 1.0, 1, True),
        ("7", 1.0, 0, False),
        ("7", 0.0, None, False),
    ],
)
def test_card_says_which_model_it_holds_and_whether_it_is_verified(tmp_path, truth, grad_norm, selected, is_trained):
    path = tmp_path / "run"
    config = make_run(path, [truth] * 10, model={"path": str(MODEL)}, data=other_training_file(path))
    close_step(path, config, 0, {0: ["7", "7"]}, Role.TRAIN)
    MetricsWriter(path).log(0, 0, 0, {"learn/num_updates": 1.0, "learn/grad_norm": grad_norm})
    for step in (0, 1):
        evaluate(config, step, ["RR"] * 10, "R" * 10)
    learner = SimpleNamespace(export=lambda folder: shutil.copytree(MODEL, folder))
    export_model.write_model(
        learner, path, config, 1 if selected is None else selected, is_selected=selected is not None
    )
    card = (path / "model/README.md").read_text()
    assert ("Quorum trained this model" in card) == is_trained != ("This is the base model, guessing." in card)
    assert ("the untrained base model" if selected == 0 else "the weights of step 1") in card
    assert ("unverified" in card) == ("`quorum review RUN`" in card) == (truth is None)
    assert str(tmp_path) not in card


def test_run_without_held_out_answers_exports_its_last_model_without_a_warning(tmp_path: Path, caplog) -> None:
    checkpoint = {"export": "best", "best_metric": "eval/average_accuracy"}
    config = make_run(tmp_path / "run", [None], checkpoint=checkpoint)
    MetricsWriter(config.run_path).log(0, 0, 0, {"eval/agreement_mean": 0.5, "eval/health": 0.5})
    with caplog.at_level("INFO", logger="quorum"):
        assert export_model.select_model(config.run_path, config) is None
    assert [record.levelname for record in caplog.records if "last model" in record.message] == ["INFO"]


@pytest.mark.parametrize("changed", [("new", "old"), ("old", "new")], ids=["main pass", "label-free pass"])
def test_export_after_an_interrupted_change_of_the_evaluation_is_refused(tmp_path: Path, changed) -> None:
    config = make_run(tmp_path / "run", ["7"], checkpoint={"export": "best", "best_metric": "eval/health"})
    (config.run_path / "run.json").write_text("{}")
    record_evaluation_settings(config.run_path, 0, [], "old", "old")
    evaluate(config, 0, ["RR"])
    MetricsWriter(config.run_path).log(0, 0, 0, {"eval/agreement_mean": 0.5, "eval/health": 0.5})
    record_evaluation_settings(config.run_path, 1, [], *changed)
    with pytest.raises(DataError, match="ended before it had evaluated a model"):
        export_model.export(str(config.run_path), tmp_path / "out")
