"""Tests that two finished runs are graded in one way and paired by question."""

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorum.cli.runs import report
from quorum.errors import ConfigError, DataError
from quorum.experiments.arm_grading import gradings_of
from quorum.experiments.figures import GREEDY, compare_final, read_run
from quorum.experiments.run_pair import compare_two_runs
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.text.questions import hash_question
from quorum.types import Role
from quorum.voting.api import Voting
from tests.support.kinds import others
from tests.support.run_builder import audit, group_on, make_run

SIZE = 40


def finished(folder: Path, extractor: str, reply: str, template: str = "{}", *, stores_hashes: bool = True):
    """Store a finished run whose greedy evaluation answers every prompt with `reply`. The right answer is 7."""
    path = folder / "run"
    evaluation = {"data": [{"path": str(folder.parent / "sums.jsonl")}], "temperature": 0}
    voting = {"extractor": {"name": extractor}, "equivalence": "exact"}
    config = make_run(path, ["7"] * SIZE, evaluation=evaluation, voting=voting)
    (folder.parent / "sums.jsonl").write_bytes((folder / "sums.jsonl").read_bytes())
    groups = []
    for index in range(SIZE):
        group = group_on(config, index, ["7"], Role.EVAL)
        question_hash = hash_question([group.prompt_text]) if stores_hashes else None
        completions = (replace(group.completions[0], text=reply),)
        text = template.format(group.prompt_text)
        groups.append(replace(group, completions=completions, prompt_text=text, question_hash=question_hash))
    with Voting(config.voting) as reader:
        records = [StepRecord(group.key, tally) for group, tally in zip(groups, reader.tally(groups), strict=True)]
    GroupLogWriter(str(path), 0).close_step(0, 0, Role.EVAL, records, *groups)
    audit(path, config)
    MetricsWriter(path).log(0, 0, 0, {"learn/grad_norm": 1.0})
    (path / "run.json").write_text(json.dumps({"state": "done"}))
    return SimpleNamespace(name=folder.name, path=path, config=config, is_model_only=False, status=lambda: "done")


@pytest.mark.parametrize(
    ("extractor", "replies"),
    [("auto", ["The answer is 7."] * 2), *others(("answer_tags", [r"\boxed{7}", "<answer>7</answer>"]))],
)
def test_runs_with_other_extractors_are_graded_in_one_way(tmp_path, capsys, extractor, replies):
    arms = [finished(tmp_path / "a", "boxed", replies[0]), finished(tmp_path / "b", extractor, replies[1])]
    report(str(arms[0].path), str(arms[1].path))
    text = capsys.readouterr().out
    assert "not clearly better or worse" in text and "+0.0 points" in text and "graded again" in text
    gradings = gradings_of(arms)
    first, second = (read_run(arm.name, 0, arm.path, grading=gradings[arm.name]) for arm in arms)
    found = compare_final([second], [first], GREEDY)
    assert found.means == found.baseline_means == [1.0] and first.extractors == second.extractors


@pytest.mark.parametrize("stores_hashes", [True, False])
def test_runs_are_paired_whatever_their_prompt_format(tmp_path, stores_hashes):
    plain = finished(tmp_path / "a", "last_number", "8")
    wrapped = finished(tmp_path / "b", "last_number", "7", "Q: {} Think first. A:", stores_hashes=stores_hashes)
    text = compare_two_runs({"plain": plain.path, "wrapped": wrapped.path})
    assert text.startswith("The model of wrapped is better than that of plain: +100.0 points")
    assert "needs 3 seeds" in text and "graded again" not in text


def test_an_unfinished_run_or_the_same_run_is_refused(tmp_path):
    first, second = (finished(tmp_path / name, "last_number", "7").path for name in "ab")
    with pytest.raises(ConfigError, match="with itself"):
        report(str(first), str(first))
    (second / "run.json").write_text(json.dumps({"state": "running"}))
    with pytest.raises(DataError, match="has not finished"):
        compare_two_runs({"a": first, "b": second})
