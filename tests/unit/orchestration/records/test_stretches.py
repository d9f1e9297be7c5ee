"""Tests what a resume may change, how the run records it, and which stored records a new stretch still uses."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from quorum.configs.choices import Choice
from quorum.errors import ConfigError
from quorum.orchestration.driver.evaluation import record_setup
from quorum.orchestration.driver.groups.label_schedule import LabelSchedule
from quorum.orchestration.driver.restore import _label_schedule
from quorum.orchestration.guard.guard import rows_of_run
from quorum.orchestration.records.evaluation_identity import incomparable_attempts
from quorum.orchestration.records.group_log import GroupLogWriter, StoredRewards
from quorum.orchestration.records.guard_record import GuardRecord, Intervention
from quorum.orchestration.records.jsonl import append_rows
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir, read_info
from quorum.orchestration.records.stretches import Stretch, config_of_attempt, read_stretches
from quorum.orchestration.setup.resume.config import resumed_config
from quorum.orchestration.setup.resume.steering import new_stretch
from quorum.orchestration.setup.resume.stretch_text import describe_stretch, stretches_in_force
from quorum.orchestration.setup.reward_text import describe_run
from quorum.types import Role, TermValues
from tests.support import builders
from tests.support.checkpoints import checkpoints, save, state
from tests.support.settings_logs import create_run, log_choices, log_stretch, make_earlier


def start(path: Path, *overrides: str) -> None:
    """Create a run with a checkpoint after 4 steps."""
    create_run("demo", [f"run.dir={path}", *overrides])
    save(checkpoints(path), 4)


def resume(path: Path, *overrides: str) -> Stretch | None:
    config, _ = resumed_config(None, overrides, path)
    stretch = new_stretch(path, config, "hash")
    RunDir.resume(path, config, stretch).close()
    return stretch


@pytest.mark.parametrize(
    ("change", "effects"),
    [
        ("learner.learning_rate=1e-6", ()),
        ("learner.kl.coefficient=0.1", ()),
        ("rollout.prompts_per_step=4", ()),
        ("rollout.completions_per_prompt=4", ("resamples",)),
        ("rollout.temperature=0.7", ("resamples",)),
        ("rollout.max_completion_tokens=20", ("resamples",)),
        ("voting.batch.keep_fraction=0.5", ("recounts",)),
        ("voting.labels=ground_truth", ("recounts",)),
        ("voting.equivalence=numeric", ("recounts", "regrades")),
        ("voting.extractor={name: choice, options: {letters: AB}}", ("recounts", "regrades")),
        ("data.train.0.extractor=last_number", ("recounts", "regrades")),
    ],
)
def test_change_is_recorded_with_its_effects_and_can_be_undone(tmp_path, change, effects):
    start(tmp_path)
    before = stored_config(tmp_path)
    stretch = resume(tmp_path, change)
    assert read_stretches(tmp_path) == [stretch]
    assert (stretch.step, list(stretch.changes)) == (4, [change.partition("=")[0]])
    assert tuple(name for name in ("resamples", "recounts", "regrades") if getattr(stretch, name)) == effects
    first = config_of_attempt(tmp_path, stored_config(tmp_path), 0)
    assert first.model_dump(exclude={"evaluation"}) == before.model_dump(exclude={"evaluation"})
    assert resume(tmp_path, "run.num_steps=99") is None


@pytest.mark.parametrize(
    ("first", "change"),
    [
        ((), "learner.lora.rank=8"),
        ((), "model.path=data/demo/other"),
        ((), "run.seed=5"),
        (("learner.kl={coefficient: 0.1, reference: average}",), "learner.kl.reference=base"),
        (("learner.kl={coefficient: 0.1, target: 0.01}",), "learner.kl.coefficient=0.2"),
    ],
)
def test_change_that_cannot_carry_on_is_refused(tmp_path, first, change):
    start(tmp_path, *first)
    with pytest.raises(ConfigError, match=change.partition("=")[0]) as refusal:
        resume(tmp_path, change)
    assert f"quorum train {tmp_path}/config.yaml" in str(refusal.value)
    assert ("quorum export" in str(refusal.value)) is not change.startswith("model.path")


def test_resume_that_is_killed_before_it_begins_loses_no_change(tmp_path):
    start(tmp_path)
    info = (tmp_path / "run.json").read_text()
    resume(tmp_path, "rollout.temperature=0.5")
    (tmp_path / "run.json").write_text(info)
    resume(tmp_path)
    [stretch] = read_stretches(tmp_path)
    assert (stretch.incarnation, stretch.changes) == (
        read_info(tmp_path).incarnation,
        {"rollout.temperature": (1, 0.5)},
    )


def test_resume_that_undoes_a_killed_one_begins_no_stretch(tmp_path):
    start(tmp_path)
    info = (tmp_path / "run.json").read_text()
    resume(tmp_path, "learner.learning_rate=0.5")
    (tmp_path / "run.json").write_text(info)
    first = config_of_attempt(tmp_path, stored_config(tmp_path), 0).learner.learning_rate
    resume(tmp_path, f"learner.learning_rate={first}")
    assert read_stretches(tmp_path) == []


def test_edit_of_the_stored_file_begins_a_stretch(tmp_path):
    start(tmp_path)
    file = tmp_path / "config.yaml"
    settings = yaml.safe_load(file.read_text())
    settings["rollout"]["max_completion_tokens"] = 20
    file.write_text(yaml.safe_dump(settings))
    assert resume(tmp_path).changes == {"rollout.max_completion_tokens": (24, 20)}
    assert stored_config(tmp_path).evaluation_completion_tokens == 24


def test_unrecorded_file_replaces_the_pilots_limit_but_not_a_typed_value(tmp_path, caplog):
    run, file = tmp_path / "run", tmp_path / "my.yaml"
    start(run, "rollout.max_completion_tokens=16", "rollout.temperature=0.5")
    log_choices(run, [Choice("rollout.max_completion_tokens", 16, "the pilot has measured it")])
    make_earlier(run, "rollout.max_completion_tokens=16", "rollout.temperature=0.5")
    file.write_text("extends: demo\nrollout: {max_completion_tokens: 20, temperature: 0.9}")
    rollout = resumed_config(file, [], run)[0].rollout
    assert (rollout.max_completion_tokens, rollout.temperature) == (20, 0.5)
    assert "pass rollout.temperature=VALUE" in caplog.text


def test_resume_from_before_a_change_supersedes_the_steps_in_between(tmp_path):
    start(tmp_path)
    save(checkpoints(tmp_path), 6)
    resume(tmp_path, "learner.learning_rate=1e-6")
    (tmp_path / "checkpoints/latest").write_text("step-000004")
    assert resume(tmp_path).step == 4
    assert [stretch.step for stretch in stretches_in_force(tmp_path)] == [4]
    assert resume(tmp_path) is None


def test_evaluation_cannot_divide_the_training_data_anew(tmp_path):
    source = "{path: data/demo/train.jsonl, part: %s}"
    start(tmp_path, f"data.train=[{source % 'train'}]", f"evaluation.data=[{source % 'held_out'}]")
    with pytest.raises(ConfigError, match="would hold out other prompts"):
        resume(tmp_path, "evaluation.data.0.seed=3")


def test_labels_cannot_change_unnoticed_after_the_guard_has_switched_them(tmp_path):
    start(tmp_path)
    alarm = Intervention(branch=0, step=6, kind="alarm", score=1, reason="", rollback_to=4, actions=("switch_vote",))
    GuardRecord(tmp_path).add(alarm)
    with pytest.raises(ConfigError, match=r"guard\.safe_labels"):
        resume(tmp_path, "voting.labels=ground_truth")


def test_removed_evaluation_set_leaves_the_earlier_settings_readable(tmp_path):
    start(tmp_path)
    resume(tmp_path, "evaluation.data.0.extractor=last_number")
    resume(tmp_path, "evaluation.data=[]")
    assert config_of_attempt(tmp_path, stored_config(tmp_path), 0) == stored_config(tmp_path)


def test_evaluation_keeps_its_limit_and_the_sampling_of_its_health_pass(tmp_path):
    start(tmp_path, "evaluation.temperature=0", "guard.on_alarm=[stop]")
    prompts = [builders.make_prompt()]
    before = record_setup(stored_config(tmp_path), 0, prompts)
    resume(tmp_path, "rollout.temperature=0.5", "rollout.max_completion_tokens=12")
    assert Role.HEALTH in before.sampling
    assert record_setup(stored_config(tmp_path), 1, prompts) == before
    assert not incomparable_attempts(tmp_path)


def test_change_survives_a_rollback_and_then_applies_from_its_target(tmp_path):
    start(tmp_path)
    resume(tmp_path, "voting.labels=ground_truth")
    config = stored_config(tmp_path)
    assert describe_run(tmp_path, config).startswith("without labels")
    assert ", and after step 4 on ground-truth answers" in describe_run(tmp_path, config)
    alarm = Intervention(branch=0, step=6, kind="alarm", score=1, reason="", rollback_to=2, incarnation=1)
    GuardRecord(tmp_path).add(alarm)
    sentences = list(map(describe_stretch, stretches_in_force(tmp_path)))
    assert sentences == ["From step 3 on, voting.labels is ground_truth instead of vote."]


def test_description_names_no_path():
    changes = {"voting.prompts.table": (None, "/home/me/a.parquet"), "run.plugins": ([], ["/home/me/a.py"])}
    assert "/home" not in describe_stretch(Stretch(incarnation=1, step=0, changes=changes, code=("/home/me/b.py",)))


def test_schedule_of_labels_goes_on_from_each_change_of_the_batch(tmp_path):
    start(tmp_path, "rollout.prompts_per_step=4")
    assert _label_schedule(stored_config(tmp_path), tmp_path, state(4)) == ()
    resume(tmp_path, "rollout.prompts_per_step=2")
    halved = _label_schedule(stored_config(tmp_path), tmp_path, state(4))
    assert [LabelSchedule(*halved).step_of(group_id) for group_id in range(16, 21)] == [4, 4, 5, 5, 6]
    resume(tmp_path, "rollout.prompts_per_step=4")
    later = replace(state(6), next_group_id=20, label_schedule=halved)
    restored = LabelSchedule(*_label_schedule(stored_config(tmp_path), tmp_path, later))
    assert [restored.step_of(group_id) for group_id in (20, 23, 24)] == [6, 6, 7]
    after_rollback = LabelSchedule(*_label_schedule(stored_config(tmp_path), tmp_path, state(2)) or (4,))
    assert after_rollback.step_of(8) == 2


@pytest.mark.parametrize(
    ("name", "num_reused", "kept"),
    [
        ("learner.learning_rate", 1, "tally"),
        ("rollout.temperature", 0, None),
        ("voting.extractor", 1, "rewards"),
        ("voting.rewards", 1, None),
    ],
)
def test_log_reuses_only_what_the_stretch_would_produce(tmp_path, name, num_reused, kept):
    judge = TermValues("judge", None, (0.5, 0.25))
    terms = (judge, TermValues("matches", "7", (1.0, 0.0)), TermValues("verifier", None, (1.0, 1.0)))
    log, tallies = GroupLogWriter(str(tmp_path), 0), {}
    for step in (4, 5):
        group = builders.make_group([[1, 2], [3]], group_id=step)
        tallies[step] = replace(builders.make_scored(group, (0, 1)).tally, terms=terms)
        log.append_all(step, group)
        log.append_tallies([(group.key, tallies[step])], step)
    log.close()
    log_stretch(tmp_path, Stretch(incarnation=1, step=4, changes={name: (1, 2)}))

    log = GroupLogWriter(str(tmp_path), 1)
    keys = log.recover(0, Role.TRAIN, 4)
    assert [key.group_id for key in keys] == [4] * num_reused
    expected = {"tally": tallies[4], "rewards": StoredRewards((judge,)), None: None}[kept]
    assert [log.fetch(key)[2] for key in keys] == [expected] * num_reused
    log.close_step(5, 0, Role.TRAIN, [], dropped=[group.key])
    assert len(list(tmp_path.glob("groups/*.arrow"))) == 2


@pytest.mark.parametrize(("has_other_prompts", "num_reused"), [(False, 1), (True, 0)])
def test_upgrade_alone_keeps_the_training_groups_of_later_steps(tmp_path, has_other_prompts, num_reused):
    log = GroupLogWriter(str(tmp_path), 0)
    log.append_all(5, builders.make_group([[1, 2], [3]], group_id=5))
    log.close()
    log_stretch(tmp_path, Stretch(incarnation=1, step=4, earlier_rules=9, has_other_prompts=has_other_prompts))
    assert len(GroupLogWriter(str(tmp_path), 1).recover(0, Role.TRAIN, 4)) == num_reused


def test_rows_after_the_checkpoint_are_superseded_even_if_never_repeated(tmp_path):
    place = {"branch": 0, "incarnation": 0}
    rows = [{"step": step, **place, "vote/agreement_mean": 0.5} for step in (3, 4)]
    rows += [{"step": step, **place, "eval/agreement_mean": 0.5} for step in (4, 5)]
    append_rows(tmp_path / "metrics.jsonl", rows)
    log_stretch(tmp_path, Stretch(incarnation=1, step=4, changes={"learner.learning_rate": (1, 2)}))
    for branch in (None, 0):
        assert rows_of_run(tmp_path, branch) == [(3, {"vote/agreement_mean": 0.5}), (4, {"eval/agreement_mean": 0.5})]
