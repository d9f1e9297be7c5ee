"""Tests that two finished runs are graded in one way and paired by question."""

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorum.cli.runs import report
from quorum.errors import ConfigError, DataError
from quorum.experiments.arm_grading import gradings_of
from quorum.experiments.comparison import Comparison
from quorum.experiments.figures import GREEDY, compare_final, read_run
from quorum.experiments.run_pair import compare_two_runs
from quorum.experiments.verdicts import Verdicts
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.stats import Interval
from quorum.text.questions import hash_question
from quorum.types import Role
from quorum.voting.api import Voting
from tests.support.builders import make_completion
from tests.support.kinds import others
from tests.support.run_builder import audit, group_on, make_run

SIZE = 40


def finished(
    folder: Path,
    extractor: str,
    reply: str,
    template: str = "{}",
    *,
    stores_hashes: bool = True,
    truth: str | None = "7",
    limit: int = 64,
):
    """Store a finished run whose greedy evaluation answers every prompt with `reply`. It has 8 tokens."""
    path = folder / "run"
    evaluation = {"data": [{"path": str(folder.parent / "sums.jsonl")}], "temperature": 0}
    voting = {"extractor": {"name": extractor}, "equivalence": "exact"}
    config = make_run(path, [truth] * SIZE, evaluation=evaluation | {"max_completion_tokens": limit}, voting=voting)
    (folder.parent / "sums.jsonl").write_bytes((folder / "sums.jsonl").read_bytes())
    groups = []
    for index in range(SIZE):
        group = group_on(config, index, ["7"], Role.EVAL)
        question_hash = hash_question([group.prompt_text]) if stores_hashes else None
        completion = make_completion(0, [5] * min(8, limit), text=reply)
        completions = (replace(completion, finish_reason="length" if limit < 8 else "stop"),)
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
    assert "not clearly better or worse" in text and "+0.0 points" in text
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
    assert "needs 3 seeds" in text


def test_an_unfinished_run_or_the_same_run_is_refused(tmp_path):
    first, second = (finished(tmp_path / name, "last_number", "7").path for name in "ab")
    with pytest.raises(ConfigError, match="with itself"):
        report(str(first), str(first))
    (second / "run.json").write_text(json.dumps({"state": "running"}))
    with pytest.raises(DataError, match="has not finished"):
        compare_two_runs({"a": first, "b": second})


@pytest.mark.parametrize("first", [{"truth": "8"}, {"limit": 4}], ids=["corrected answers", "lower limit"])
def test_model_is_no_better_than_itself(tmp_path, first):
    runs = {
        "a": finished(tmp_path / "a", "last_number", "7", **first),
        "b": finished(tmp_path / "b", "last_number", "7"),
    }
    paths = {name: run.path for name, run in runs.items()}
    assert "not clearly better or worse than that of a: +0.0 points" in compare_two_runs(paths)
    (tmp_path / "sums.jsonl").unlink()
    assert "not clearly better or worse than that of a: +0.0 points" in compare_two_runs(paths)


def test_answers_follow_their_questions_when_the_file_is_reordered(tmp_path):
    paths = {name: finished(tmp_path / name, "last_number", reply).path for name, reply in (("a", "8"), ("b", "7"))}
    file = tmp_path / "sums.jsonl"
    file.write_text(
        "".join(json.dumps({"prompt": f"new {n}", "answer": "8"}) + "\n" for n in range(30)) + file.read_text()
    )
    assert compare_two_runs(paths).startswith("The model of b is better than that of a: +100.0 points")


def test_runs_without_answers_are_told_how_to_compare(tmp_path):
    text = compare_two_runs({name: finished(tmp_path / name, "last_number", "7", truth=None).path for name in "ab"})
    assert "quorum review" in text and "--against" in text


def test_headline_names_a_difference_that_only_sampling_shows():
    even, worse = (Comparison(Interval(value, value - 0.04, value + 0.04), [0.5], [0.5], SIZE) for value in (0, -0.175))
    [sentence] = Verdicts("a", {"b": {"greedy": even, "sampled": worse}}).sentences()
    assert "of greedy accuracy, but worse by sampled accuracy, with -17.5 points" in sentence
