"""Tests the effective configuration and the list of automatic choices."""

from types import SimpleNamespace

import pytest

from quorum.configs.choices import Choice, describe_choices
from quorum.configs.load import load_config
from quorum.configs.sections import changed
from quorum.configs.setting_names import setting_changes
from quorum.errors import ConfigError, DataError, LearnerOutOfMemory
from quorum.orchestration.driver.settings import RunSettings, choices_in_force, effective_config
from quorum.orchestration.records.guard_record import GuardRecord, Intervention
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.records.settings_log import read_log
from quorum.orchestration.setup.machine import Machine
from quorum.orchestration.setup.resolve import resolve
from quorum.orchestration.setup.resume.config import resumed_config
from tests.support.builders import run_config
from tests.support.defaults import DEFAULTS
from tests.support.started_runs import edit

ON_GPUS = SimpleNamespace(plan=SimpleNamespace(device="cuda"))
BUDGET = "learner.max_tokens_per_micro_batch"


@pytest.fixture
def run_dir(tmp_path):
    made = RunDir.create(run_config(tmp_path / "run"))
    yield made
    made.close()


def test_halved_token_budget_persists_unless_the_user_changes_the_setting(run_dir):
    for configured, halved in ((2048, 1024), (4096, 2048)):
        config = changed(stored_config(run_dir.path), {BUDGET: configured})
        run_dir.close()
        run_dir = RunDir.resume(run_dir.path, config)
        settings = RunSettings(config, run_dir, ON_GPUS)
        assert settings.config == config and choices_in_force(config, run_dir.path) == []
        settings.reduce_learner_memory(LearnerOutOfMemory("rank 0"))
        assert settings.config == effective_config(config, run_dir.path) == changed(config, {BUDGET: halved})
        assert describe_choices(choices_in_force(config, run_dir.path)) == [
            f"Quorum has set {BUDGET}={halved}, because the learner ran out of memory with the value {configured}."
        ]
        assert not settings.can_halve_micro_batch and stored_config(run_dir.path) == config
    run_dir.close()


def test_a_choice_is_stored_with_its_reason_but_without_its_effects(run_dir):
    before, choice = stored_config(run_dir.path), Choice("run.safe_mode", "always", "a kernel failed", "fallback")
    settings = RunSettings(before, run_dir, ON_GPUS)
    settings.choose(choice)
    after = stored_config(run_dir.path)
    assert [change.name for change in setting_changes(before, after)] == ["run.safe_mode"]
    assert settings.config.learner.gradient_checkpointing == "full"
    assert choices_in_force(after, run_dir.path) == [choice]
    assert choices_in_force(before, run_dir.path) == [], "the user has undone the choice"


@pytest.mark.parametrize("machine", [Machine("cpu", has_bfloat16=False), Machine("cuda", 8)])
def test_every_hardware_default_is_listed_as_a_choice(machine):
    given = load_config(DEFAULTS, ["model.path=m", "data.train=[{path: p.csv}]"])
    run = resolve(given, machine=machine)
    changes = {change.name: change.new for change in setting_changes(given, run.config)}
    assert changes and {choice.setting: choice.value for choice in run.choices} == changes


def test_the_error_for_a_damaged_log_suggests_a_fix(tmp_path):
    (tmp_path / "settings.jsonl").write_text('{"configured": 20}\n')
    with pytest.raises(DataError, match="Restore the file"):
        choices_in_force(run_config(), tmp_path)


def test_a_resume_keeps_the_scaled_number_of_samplers_and_a_pending_edit(run_dir):
    edit(run_dir.path / "config.yaml", "run.num_steps=77")
    RunSettings(stored_config(run_dir.path), run_dir, ON_GPUS).keep_samplers(5, step=3)
    row = read_log(run_dir.path).latest["rollout.num_samplers"]
    assert (row.value, row.step, row.author, row.reason) == (5, 3, "user", "quorum scale")
    config, _ = resumed_config(None, [], run_dir.path)
    assert (config.rollout.num_samplers, config.run.num_steps) == (5, 77)


def test_the_guards_switch_of_the_labels_is_logged_once_and_leaves_the_users_labels(run_dir):
    stored = stored_config(run_dir.path)
    settings = RunSettings(stored, run_dir, ON_GPUS)
    alarm = Intervention(branch=0, step=6, kind="alarm", score=1, reason="", rollback_to=0, actions=("switch_vote",))
    GuardRecord(run_dir.path).add(alarm)
    settings.refresh()
    settings.refresh()
    [row] = [row for row in read_log(run_dir.path).rows if row.author == "guard"]
    assert row.value["name"] == settings.config.voting.labels.name == stored.guard.safe_labels.name
    assert stored_config(run_dir.path) == stored


@pytest.mark.parametrize("value", ["engine", "[gpu]", "true"])
def test_a_wrong_safe_mode_gets_one_message_with_all_values(value):
    with pytest.raises(ConfigError, match=r"run.safe_mode: expected auto, always, never or .*learner, engine, memory"):
        load_config("demo", [f"run.safe_mode={value}"])
