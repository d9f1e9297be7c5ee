"""Tests that all commands that judge a run read the same evaluations and give the same caveats."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import quorum
from quorum.analysis.evaluation import lacks_signal
from quorum.analysis.report.report import story, write_report
from quorum.analysis.report.run_view import RunView
from quorum.analysis.report.verdict import verdict
from quorum.analysis.review.result import ReviewResult
from quorum.api import RunResult
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.experiments import controls
from quorum.experiments.figures import ACCURACY, read_run
from quorum.experiments.probe import outlook
from quorum.experiments.runner import ArmRun
from quorum.offline.majority_check import check_majority
from quorum.offline.review import review
from quorum.orchestration.guard.guard import pick
from quorum.orchestration.monitoring.audit.transitions import transitions
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.records.jsonl import append_rows, read_rows
from quorum.orchestration.records.rollbacks import Rollbacks
from quorum.orchestration.records.run_reader import RunReader
from quorum.types import Role
from tests.support.run_builder import audit, close_step, evaluate, make_run, other_training_file

SIZE = 20


def trained(path: Path, greedy: dict[int, str], grad_norm: float = 1.0) -> RunConfig:
    """Create a run of four steps. `greedy` has one letter of ANSWERS for each prompt of each evaluation."""
    config, writer = make_run(path, ["7"] * (SIZE + 1), data=other_training_file(path)), MetricsWriter(path)
    (path / "run.json").write_text(json.dumps({"state": "done", "readers": 5}))
    for step in range(5):
        if step in greedy:
            values = {"health": 0.4 + step / 10, "abstain_share": 0.0, "agreement_mean": 0.7, "margin_mean": 0.3}
            writer.log(step, 0, 0, {f"eval/{name}": value for name, value in values.items()})
            evaluate(config, step, [f"{letter}RRR" for letter in greedy[step]], greedy[step])
        if step < 4:
            close_step(path, config, step, {SIZE: ["7", "7"]}, Role.TRAIN)
            writer.log(step, 0, 0, {"learn/num_updates": 1.0, "learn/grad_norm": grad_norm})
    audit(path, config)
    return config


def reviewed(config: RunConfig) -> ReviewResult:
    opened = review(config.run_path)
    opened.judge_with_references()
    return opened.compare()


def with_controls(config: RunConfig) -> controls.ControlsResult:
    """Compare a run with two controls that stay wrong on every prompt."""
    control = trained(config.run_path.with_name("control"), {0: "w" * SIZE, 4: "w" * SIZE})
    runs = [ArmRun("vote", 0, config), *(ArmRun(arm, 0, control) for arm in controls.CONTROLS)]
    return controls.compare(config, runs, controls.required_references(config))


def first_sentences(config: RunConfig) -> dict[str, str]:
    """Return the first sentence of each command's verdict on a run."""
    path = config.run_path
    texts = {
        "report": verdict(RunView(path)).sentences[0],
        "review": reviewed(config).headline(),
        "controls": with_controls(config).text().splitlines()[-1],
        "probe": next(
            line for line in outlook(path).text().splitlines() if line.startswith(("promising", "inconclusive"))
        ),
        "experiment": read_run("vote", 0, path).caveat,
    }
    return {name: text.split(". ")[0].lower() for name, text in texts.items()}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "share"),
    [
        ("c" * 12 + "w" * 4 + "R" * 4, "R" * SIZE, "75%"),
        ("t" * 12 + "R" * 8, "R" * SIZE, "100%"),
        ("c" * 4 + "w" * 12 + "R" * 4, "R" * SIZE, None),
        ("-" * 12 + "R" * 8, "R" * SIZE, None),
        ("c" * 8 + "w" * 12, "w" * 8 + "R" * 12, None),
    ],
    ids=["no-answer", "wrong-answer", "small-part", "finished", "gain-elsewhere"],
)
def test_first_sentence_names_a_gain_from_truncation(tmp_path: Path, before: str, after: str, share: str) -> None:
    config = trained(tmp_path / "run", {0: before, 4: after})
    for command, sentence in first_sentences(config).items():
        clause = f"{share} of the gain comes from prompts on which the length limit cut off the base model"
        assert clause in sentence if share else "length limit" not in sentence, command
        assert "signal" not in sentence
    assert ("The model improved." in story(config.run_path)) == (share is None)
    assert ('class="warning">Accuracy rose, but' in write_report(config.run_path).read_text()) == bool(share)
    assert reviewed(config).final.verdict == "better"


def test_losses_to_truncation_offset_gains_from_truncation(tmp_path: Path) -> None:
    config = trained(tmp_path / "run", {0: "c" * 9 + "RR" + "w" * 9, 4: "R" * 9 + "cc" + "R" * 9})
    final = reviewed(config).final
    assert (final.verdict, final.num_from_truncation, final.caveat) == ("better", 7, "")
    assert verdict(RunView(config.run_path)).sentences[0] == "The model improved."


@pytest.mark.parametrize("letter", "cw")
def test_truncation_is_named_before_training_and_before_judging(tmp_path: Path, letter: str) -> None:
    path = trained(tmp_path / "run", {0: letter * 12 + "R" * 8, 4: "R" * SIZE}).run_path
    [conclusion] = [line for line in check_majority(path, 0, []).lines() if "beats greedy" in line]
    assert ("but 100% of the gain" in conclusion) == (letter == "c") != ("training on it can help" in conclusion)
    assert any("cut off the base model on 12 of the 20" in note for note in review(path).notes) == (letter == "c")


def test_first_sentence_says_that_no_step_had_a_signal(tmp_path: Path) -> None:
    config = trained(tmp_path / "run", dict.fromkeys((0, 4), "Rw" * 10), grad_norm=0.0)
    for command, sentence in first_sentences(config).items():
        assert "no step had a learning signal" in sentence, command
    assert "quorum controls" not in story(config.run_path) and "Raise rollout.temperature" in story(config.run_path)


@pytest.mark.parametrize(
    ("steps", "mode", "expected"),
    [
        ([{"num_updates": 0}, {"num_updates": 1, "grad_norm": 0}], "train", True),
        ([{"num_updates": 1, "grad_norm": 1e-9}, {"num_updates": 1, "grad_norm": 0}], "train", False),
        ([{"num_updates": 0, "num_skipped_updates": 1}], "train", False),  # The gradient was not finite.
        ([{"num_updates": 0}], "rollout_only", False),
        ([], "train", False),
    ],
)
def test_only_a_run_that_trained_without_any_gradient_lacks_a_signal(tmp_path: Path, steps, mode, expected) -> None:
    reader = RunReader(tmp_path / "run")
    reader.config = changed(make_run(reader.path), {"run.mode": mode})
    for step, values in enumerate(steps):
        MetricsWriter(reader.path).log(step, 0, 0, {f"learn/{name}": value for name, value in values.items()})
    assert lacks_signal(reader) is expected


def test_all_readers_end_at_the_step_to_which_the_run_rolled_back(tmp_path: Path) -> None:
    config = trained(tmp_path / "run", {0: "Rw" * 10, 2: "R" * 18 + "ww", 4: "w" * SIZE})
    path, alarm = config.run_path, {"branch": 0, "step": 4, "kind": "alarm", "score": 1.0, "reason": "collapse"}
    append_rows(path / "guard.jsonl", [alarm | {"rollback_to": 2}])
    reader, curves, trial = RunReader(path), read_run("vote", 0, path), outlook(path)
    assert [*reader.greedy_files()] == [*reader.audited_prompts] == [*curves.series[ACCURACY]] == [0, 2]
    assert reader.steps_done == trial.num_steps == transitions(path).after == pick(path)[0][0] == 2
    assert curves.guard.lost_step is None and sum(curves.last_scores.values()) == 19.5
    assert quorum.read_groups(path).num_rows == 2 and quorum.read_metrics(path)["step"].to_pylist() == [0, 1, 2]
    assert [*reader.series("learn/grad_norm")] == [*reader.series("audit/label_accuracy")] == [0, 1]
    result = RunResult(path, 4, path, path, 1.0, 0).figures()
    assert result["greedy_after"] == trial.greedy.after == with_controls(config).scores["vote"][0].mean("greedy") == 0.9
    assert (reviewed(config).final.step, reviewed(config).final.change) == (2, pytest.approx(0.4))


def test_rollback_discards_only_later_steps_of_earlier_branches(tmp_path: Path) -> None:
    rows = [{"branch": 0, "rollback_to": 4}, {"branch": 1, "rollback_to": None}, {"branch": 1, "rollback_to": 2}]
    append_rows(tmp_path / "guard.jsonl", rows)
    rollbacks = Rollbacks(tmp_path)
    for role, ends in ((Role.TRAIN, [1, 1, 7]), (Role.GREEDY, [2, 2, 7])):
        assert [max(step for step in range(8) if rollbacks.keep(step, branch, role)) for branch in range(3)] == ends


def test_report_counts_few_prompts_and_widens_a_stored_interval_of_zero_width(tmp_path: Path) -> None:
    config = trained(tmp_path / "run", {0: "R" * SIZE, 4: "R" * SIZE})
    file = config.run_path / "audit" / "eval.jsonl"
    rows = read_rows(file)
    for row in rows:
        row["sources"]["sums"]["average_accuracy"] = [1.0, 1.0, 1.0]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    page = write_report(config.run_path).read_text()
    assert "[100.0, 100.0]" not in page and page.count("100.0  [80.6, 100.0]") == 8
    assert "was 100% on 2 prompts in the first steps" in page and "rests on only 20 held-out prompts" in page
