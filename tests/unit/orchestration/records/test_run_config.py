"""Tests how a stored run's configuration is rebuilt, with and without a preset or file."""

import json
from pathlib import Path

import pytest
import yaml

from quorum.configs import load, trust
from quorum.configs.load import follows_other_rules, load_config
from quorum.configs.sections import changed
from quorum.configs.yaml_text import read_yaml
from quorum.errors import ConfigError, DataError
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir, read_info
from quorum.orchestration.setup.resume.user_changes import find_changes
from tests.support.settings_logs import create_run, make_earlier

RUN, FILE = Path("run"), Path("mine.yaml")
PRESET = """
model: {path: models/base}
data: {train: [{path: train.jsonl, size: 64}]}
rollout: {temperature: 0.7}
learner: {learning_rate: 1e-5}
"""


@pytest.fixture(autouse=True)
def preset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Work in an empty folder, and make `presets/built_in.yaml` a built-in preset that FILE extends."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv(trust.TRUSTED, "")
    Path("models").mkdir()
    file = tmp_path / "presets/built_in.yaml"
    file.parent.mkdir()
    file.write_text(PRESET)
    monkeypatch.setattr(load, "PRESET_DIR", file.parent)
    FILE.write_text("extends: presets/built_in.yaml\nrun: {dir: run, num_steps: 10}\n")
    return file


def start(*overrides: str) -> None:
    create_run(FILE, overrides)


def with_file(*overrides: str):
    return find_changes(RUN, FILE, overrides).config


def edit(file: Path, *overrides: str) -> None:
    tree = read_yaml(file.read_text())
    for override in overrides:
        assert not load.apply_override(tree, override)
    file.write_text(json.dumps(tree))


def test_changed_preset_changes_nothing_and_is_reported(preset: Path, caplog: pytest.LogCaptureFixture) -> None:
    start("run.seed=3")
    assert with_file() == stored_config(RUN) and not caplog.text
    edit(preset, "learner={}", "rollout.temperature=1.0", "data.train.0.size=8", "voting.extractor=choice")
    assert with_file() == stored_config(RUN)
    assert "keeps its saved values for data.train.0.size, rollout.temperature, voting.extractor.name," in caplog.text


@pytest.mark.parametrize("name", ["model.path", "data.train.0.path"])
def test_preset_for_another_model_or_other_data_is_refused(preset: Path, name: str) -> None:
    start()
    edit(preset, f"{name}=models/other.jsonl")
    with pytest.raises(ConfigError, match=f"different values for {name}, .* omit mine.yaml"):
        with_file()


@pytest.mark.parametrize("is_typed", [False, True])
def test_lists_and_plugins_of_the_user_keep_the_fields_that_they_omit(is_typed: bool) -> None:
    """The run has values that were defaults when it started, or that Quorum chose."""
    own = ["data.train=[{path: train.jsonl}]", "voting.extractor=auto", "learner.kl={coefficient: 0.1}"]
    own += ["voting.rewards=['mine.py:score']"]
    edit(FILE, *([] if is_typed else own))
    start(*(own if is_typed else []))
    others = ["data.train.0.part=train", "voting.equivalence.options.ignore_case=true", "learner.kl.horizon=5"]
    make_earlier(RUN)
    edit(RUN / "config.yaml", *others, "voting.rewards.0.weight=2.0")
    trust.agree(trust.needs(stored_config(RUN)))
    assert with_file() == with_file(*own) == stored_config(RUN)


def test_replaced_data_set_and_plugin_take_nothing_from_the_run() -> None:
    start("evaluation.data=[{path: a.jsonl, size: 5}]", "voting.extractor={name: choice, options: {letters: AB}}")
    config = with_file("evaluation.data=[{path: b.jsonl}]", "voting.extractor=boxed")
    assert (config.evaluation.data[0].size, config.voting.extractor.options) == (None, {})


def test_own_files_and_overrides_change_settings_in_this_order(preset: Path) -> None:
    start()
    Path("team.yaml").write_text("extends: presets/built_in.yaml\nlearner: {learning_rate: 2e-5}\n")
    edit(FILE, "extends=team.yaml", "run.num_steps=20")
    expected = changed(stored_config(RUN), {"run.num_steps": 20, "learner.learning_rate": 2e-5})
    assert with_file() == expected
    typed = ["learner.learning_rate=3e-5", "rollout.temperature=0.9"]
    changes = find_changes(RUN, FILE, typed)
    RunDir.resume(RUN, changes.config, authorship=changes.authorship).close()
    again = with_file()
    assert (again.learner.learning_rate, again.rollout.temperature) == (3e-5, 0.9)
    assert with_file("learner.learning_rate=4e-5").learner.learning_rate == 4e-5


def test_invalid_setting_in_the_file_is_refused() -> None:
    start()
    edit(FILE, "data.train=[7]", "voting.rule={options: 3}", "learner.rate=1")
    with pytest.raises(ConfigError, match=r"(?s)data\.train\.0.*voting\.rule.*learner\.rate"):
        with_file()


def test_removed_names_are_migrated_in_the_file_and_the_overrides() -> None:
    start()
    assert not follows_other_rules(RUN)
    removed = ["rollout.speculate=true", "voting.extractor.name=chain_1", "voting.ineligible=abstain"]
    removed += ["data.train=[{path: train.jsonl, extractor: boxed_1}]", "learner.learning_rate=1e-6"]
    make_earlier(RUN, *removed)
    edit(RUN / "config.yaml", *removed)
    edit(RUN / "run.json", "readers=7")
    assert follows_other_rules(RUN)
    Path("next.yaml").write_text("extends: run/config.yaml\n")
    for config in (stored_config(RUN), with_file(), load_config("next.yaml")):
        names = config.voting.extractor.name, config.data.train[0].extractor
        assert names == ("chain", "boxed")
    RunDir.resume(RUN, stored_config(RUN)).close()
    assert not follows_other_rules(RUN)
    assert stored_config(RUN).voting.extractor.name == "chain"


def test_plugins_of_release_five_keep_the_stop_string_after_a_resume() -> None:
    start("run.plugins=[json]")
    make_earlier(RUN)
    edit(RUN / "run.json", "readers=5")
    RunDir.resume(RUN, with_file()).close()
    edit(RUN / "run.json", "readers=9")
    assert read_info(RUN).readers == 9 and with_file().voting.keep_stop_string


def test_only_the_file_of_a_run_is_migrated() -> None:
    start()
    make_earlier(RUN)
    settings = yaml.safe_load((RUN / "config.yaml").read_text())
    del settings["learner"]["skip"]
    (RUN / "config.yaml").write_text(yaml.safe_dump(settings))
    (RUN / "run.json").unlink()
    assert load_config(RUN / "config.yaml").learner.skip.enabled
    (RUN / "groups/step-000000.b00.i00.parquet").touch()
    assert not stored_config(RUN).learner.skip.enabled


def test_directory_without_a_configuration_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="has no settings.jsonl"):
        stored_config(tmp_path)
