"""Tests which questions and evaluation sources a fork with other data takes over from its parent."""

from dataclasses import replace

import pytest

from quorum.configs.schema import DataSource
from quorum.configs.sections import changed
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.orchestration.records.setting_rows import TYPED, SettingsLog
from quorum.orchestration.records.settings_log import Authorship
from quorum.orchestration.records.trained_questions import stored_questions
from quorum.orchestration.setup.resume.fork_data import _as_in_new_run, _ids_of_questions
from quorum.orchestration.setup.resume.user_changes import EVALUATION_DATA, UserChanges
from quorum.types import Role
from tests.support.builders import run_config
from tests.support.run_builder import group_on, make_run, prompt_id


@pytest.mark.parametrize("has_data", [True, False])
def test_questions_that_a_parent_stored_without_hashes_are_recognized(tmp_path, has_data):
    config = make_run(tmp_path / "run")
    text = "<|im_start|>user\nquestion 1?<|im_end|>\n<|im_start|>assistant\n"
    group = replace(group_on(config, 1, ["7"], Role.TRAIN), prompt_text=text, question_hash=None)
    GroupLogWriter(str(config.run_path), 0).close_step(0, 0, Role.TRAIN, [StepRecord(group.key, None)], group)
    data, away = tmp_path / "sums.jsonl", tmp_path / "away.jsonl"
    if not has_data:
        data.rename(away)
    trained = stored_questions(config.run_path)
    if not has_data:
        away.rename(data)
    assert _ids_of_questions(config, config.data.train, 0, trained) == {prompt_id(config, 1)}


@pytest.mark.parametrize(("part", "added"), [("train", "held_out"), ("all", "all")], ids=["held out", "watched"])
def test_only_the_evaluation_sources_that_quorum_added_are_removed(tmp_path, part, added):
    trained = {"path": "set", "split": "train", "part": part}
    given = [{"path": "set", "split": "test"}, {"path": "tiny.jsonl"}]
    last = run_config(tmp_path, data={"train": [trained]}, evaluation={"data": [*given, trained | {"part": added}]})
    config = changed(last, {"data.train": (DataSource(path="other.jsonl"),)})
    changes = UserChanges(tmp_path, SettingsLog(), last, config, Authorship({EVALUATION_DATA: TYPED}))
    assert _as_in_new_run(changes).evaluation.data == last.evaluation.data[:2]
