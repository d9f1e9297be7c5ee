"""Tests of the settings that `quorum eval` takes from the run of an exported model."""

import pytest

from quorum.configs.load import load_config
from quorum.offline.evaluate_model import DEFAULT_PRESET, config_for
from quorum.orchestration.records.run_dir import RunDir

RUN = [
    'rollout.stop=["\\n", "."]',
    "evaluation.max_completion_tokens=40",
    "voting.extractor=last_number",
    "data.chat_template_kwargs.enable_thinking=false",
    "evaluation.data=[{path: test.csv, prompt_template: '{a} plus {b}', size: 5}]",
    "data.train=[{path: train.csv, prompt_template: '{a} plus {b}'}]",
    "voting.columns=[topic]",
]


def exported_model(tmp_path):
    RunDir.create(load_config("demo", [f"run.dir={tmp_path / 'run'}", *RUN])).close()
    return str(tmp_path / "run/model")


@pytest.mark.parametrize("data", ["test.csv", "./test.csv", "other.csv"])
def test_exported_model_is_evaluated_with_the_format_stops_and_limit_of_its_run(tmp_path, data):
    config = config_for(exported_model(tmp_path), data, "out", DEFAULT_PRESET, [])
    assert (config.rollout.stop, config.evaluation_completion_tokens) == (("\n", "."), 40)
    assert config.voting.extractor.name == "last_number"
    assert config.data.chat_template_kwargs == {"enable_thinking": False}
    [source] = config.evaluation.data
    assert (source.prompt_template, source.size) == ("{a} plus {b}", None)


def test_overrides_and_presets_replace_the_settings_of_the_run(tmp_path):
    model = exported_model(tmp_path)
    assert config_for(model, "other.csv", "out", DEFAULT_PRESET, ["rollout.stop=[]"]).rollout.stop == ()
    assert config_for(model, "other.csv", "out", "srt", []).rollout.stop == ()


def test_other_model_inside_a_run_directory_keeps_the_defaults(tmp_path):
    exported_model(tmp_path)
    assert config_for(str(tmp_path / "run/mine"), "test.csv", "out", DEFAULT_PRESET, []).rollout.stop == ()
