"""Tests which folders of `models/` are kept, and that a copy shares only the weights."""

from types import SimpleNamespace

import pytest

from quorum.orchestration.records.model_history import (
    discard_models,
    link_model,
    model_path,
    model_steps,
    prune_models,
)


@pytest.fixture
def run(tmp_path):
    """Return a run with five models of 10 bytes, an unfinished one and a user's copy."""
    for name in (*(f"step-{step:06d}" for step in range(5)), ".step-000005.tmp", "step-000004.bak"):
        folder = tmp_path / "models" / name
        folder.mkdir(parents=True)
        (folder / "model.safetensors").write_text("12345678")
        (folder / "config.json").write_text("{}")
    return tmp_path


@pytest.mark.parametrize(
    ("limit", "best", "kept"), [(50, 1, [0, 1, 2, 3, 4]), (39, 1, [1, 3, 4]), (0, 1, [1, 4]), (0, None, [4])]
)
def test_oldest_models_go_first_and_the_best_and_the_last_remain(run, limit, best, kept):
    prune_models(run, limit, lambda steps: best)
    assert model_steps(run) == kept


def test_models_yield_the_disk_to_the_coming_checkpoints(run, monkeypatch):
    (run / "checkpoints/step-000002").mkdir(parents=True)
    (run / "checkpoints/step-000002/state.json").write_text(20 * "x")
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=35))
    prune_models(run, 1000, lambda steps: 1, num_checkpoints=3)
    assert model_steps(run) == [1, 3, 4], "a model and two checkpoints need 50 bytes"


def test_models_of_repeated_steps_are_discarded(run):
    discard_models(run, 2)
    assert sorted(path.name for path in (run / "models").iterdir()) == ["step-000000", "step-000001", "step-000004.bak"]


def test_copy_shares_only_the_weights(run):
    link_model(model_path(run, 1), run / "model")
    shared = [file.name for file in (run / "model").iterdir() if file.samefile(model_path(run, 1) / file.name)]
    assert shared == ["model.safetensors"] and (run / "model/config.json").read_text() == "{}"
