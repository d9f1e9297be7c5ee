"""Tests of `quorum.train(..., resume=True)` for a run that is done."""

import json

import pytest

import quorum
from quorum.data.model_files import load_tokenizer
from quorum.errors import ConfigError, DataError
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.inputs import load_training_prompts
from quorum.orchestration.setup.resume.finished_run import finished_config
from quorum.types import Role
from tests.support.resolving import config_of_run
from tests.support.run_builder import close_step, make_run

pytestmark = pytest.mark.stack


@pytest.fixture
def words(tmp_path):
    """Return the overrides of a finished run of one step, whose checkpoints are gone."""
    data, path = tmp_path / "p.jsonl", tmp_path / "run"
    data.write_text(json.dumps({"prompt": "Calculate 1 + 2."}))
    given = [f"run.dir={path}", "run.num_steps=1", f"data.train=[{{path: {data}}}]", "evaluation.data=[]"]
    config = config_of_run("demo", given, None)[0]
    prompts, _ = load_training_prompts(config, load_tokenizer(config.model))
    with RunDir.create(config, prompts.content_hash()).recording_end():
        close_step(path, make_run(tmp_path / "other"), 0, {0: ["7", "7", "9"]}, Role.TRAIN)
    return given


def test_finished_run_returns_its_result_and_is_unchanged(words, tmp_path):
    info = (tmp_path / "run/run.json").read_text()
    result = quorum.train("demo", words, resume=True)
    assert (result.path, result.num_steps) == (tmp_path / "run", 1) and result.report.is_file()
    assert (tmp_path / "run/run.json").read_text() == info


def test_run_with_more_steps_to_train_is_not_finished(words, tmp_path):
    assert finished_config("demo", [*words, "run.num_steps=2"], tmp_path / "run") is None


def test_changed_run_that_reached_its_time_limit_is_told_to_raise_it(words, tmp_path):
    path, longer = tmp_path / "run", ["run.num_steps=9", "run.max_hours=1"]
    run_dir = RunDir.resume(path, stored_config(path, longer))
    with run_dir.recording_end():
        run_dir.record_time_limit(1)
    assert finished_config(None, [], path) is not None
    with pytest.raises(ConfigError, match=r"raise run\.max_hours"):
        finished_config(None, ["learner.learning_rate=0.5"], path)


def test_result_is_not_returned_for_other_settings_or_prompts(words, tmp_path):
    with pytest.raises(ConfigError, match=r"learner\.learning_rate"):
        quorum.train("demo", [*words, "learner.learning_rate=0.5"], resume=True)
    (tmp_path / "p.jsonl").write_text(json.dumps({"prompt": "Calculate 1 + 3."}))
    with pytest.raises(DataError, match="training prompts"):
        quorum.train("demo", words, resume=True)
