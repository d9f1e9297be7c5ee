"""Tests that every result of a run describes the model that it has exported."""

import json
import re
from pathlib import Path

import pytest

from quorum.analysis.inspect.server import InspectServer, RefusedForm
from quorum.analysis.report.report import story, write_report
from quorum.api import RunResult
from quorum.configs.schema import RunConfig
from quorum.errors import DataError
from quorum.experiments.run_pair import compare_two_runs
from quorum.orchestration.guard.selection import NO_CHECKPOINT
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.records.fork_record import ForkRecord
from quorum.orchestration.records.input_record import InputRecord, write_inputs
from quorum.orchestration.records.record_file import write_record
from quorum.orchestration.records.review_conclusion import JUDGEMENTS_FILE, store_conclusion
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.selection_record import Selection, write_selection
from quorum.types import Role
from tests.support.run_builder import close_step, evaluate, make_run, other_training_file

SIZE = 20


def finished(folder: Path, num_right: dict[int, int], selected: int | None = None, **info: object) -> RunConfig:
    """Store a finished run in which the model of each step gets `num_right[step]` prompts right."""
    path = folder / "run"
    config = make_run(path, ["7"] * (SIZE + 1), data=other_training_file(path))
    for step in range(max(num_right)):
        close_step(path, config, step, {SIZE: ["7", "7"]}, Role.TRAIN)
        MetricsWriter(path).log(step, 0, 0, {"time/step_seconds": 10.0})
    for step, count in num_right.items():
        greedy = ("R" * count).ljust(SIZE, "w")
        evaluate(config, step, [letter * 2 for letter in greedy], greedy)
    (path / "run.json").write_text(json.dumps({"state": "done", **info}))
    if selected is not None:
        unsaved = {step: NO_CHECKPOINT for step, count in num_right.items() if count > num_right[selected]}
        write_selection(path, Selection(step=selected, basis="accuracy", candidates=[*num_right], ruled_out=unsaved))
    return config


def summary(config: RunConfig) -> str:
    return " ".join(story(config.run_path).split())


def figures(config: RunConfig) -> dict[str, float]:
    return RunResult(config.run_path, 0, Path(), Path(), 1.0, 0).figures()


def greedy_tile(config: RunConfig, between: tuple[int, int] | None = None) -> tuple[str, ...] | None:
    page = write_report(config.run_path, between).read_text()
    found = re.search(r'greedy accuracy</div><div class="value">(.*?)</div><div class="from">(.*?)<', page)
    return found and found.groups()


@pytest.mark.parametrize("info", [{"final_step": 1}, {"restarts": 1, "reached_hours": 0.005}], ids=["today", "0.10"])
def test_steps_of_a_lost_attempt_do_not_outlast_the_end_of_the_run(tmp_path, info):
    config = finished(tmp_path, {0: 3, 1: 2, 3: 19}, **info)
    (config.run_path / "checkpoints").mkdir()
    (config.run_path / "checkpoints/latest").write_text("step-000001\n")
    run = RunReader(config.run_path)
    assert (run.steps_done, [*run.files()], [*run.series("eval/greedy_accuracy")]) == (1, [0], [0, 1])
    assert figures(config)["greedy_after"] == 0.1 and "95%" not in summary(config).replace("95% interval", "")


def test_export_of_the_base_model_is_described_by_its_own_figures(tmp_path):
    config = finished(tmp_path, {0: 4, 1: 18, 2: 0}, selected=0)
    text = summary(config)
    assert "Training did not help, so the export is the base model." in text and "was: greedy 20%" in text
    assert "after 2 steps, which was not exported, greedy accuracy went from 20% to 0%" in text
    assert "The model after 1 step was ruled out, because it has no checkpoint" in text
    assert greedy_tile(config) == ("20%", "the base model") and figures(config)["accuracy_gain"] == 0
    assert greedy_tile(config, (1, 2)) == ("0%", "from 90%")
    assert "Before, step 1" in (config.run_path / "report.html").read_text()


def test_fork_is_compared_with_its_starting_point_and_counts_only_its_own_time(tmp_path):
    config = finished(tmp_path, {0: 2, 2: 19, 3: 20}, selected=3)
    write_record(config.run_path / "fork.json", ForkRecord(parent="gone", parent_id="a", step=2, incarnation=0))
    text = summary(config)
    assert "There is no clear change in accuracy. Greedy accuracy went from 95% to 100%" in text
    assert "Before the parent's training, the accuracy was: greedy 10%" in text
    assert "the fork's own steps took 10 s" in text and figures(config)["greedy_before"] == 0.95


def test_unscored_export_gets_no_figures_of_another_model(tmp_path):
    config = finished(tmp_path, {0: 2, 1: 19, 2: 3})
    scores = config.run_path / "audit/eval.jsonl"
    scores.write_text(scores.read_text()[:-20])
    assert "The accuracy of the export is unknown" in summary(config) and "improved" not in summary(config)
    assert greedy_tile(config) is None and "greedy_after" not in figures(config)


def test_command_and_viewer_compare_the_same_exports_even_if_a_file_is_damaged(tmp_path):
    paths = [finished(tmp_path / "a", {0: 2, 1: 19, 2: 0}, 1).run_path, finished(tmp_path / "b", {0: 2, 2: 8}).run_path]
    assert compare_two_runs(dict(zip("ab", paths, strict=True))).startswith("The model of b is worse than that of a")
    with InspectServer(*paths) as server:
        assert "a/run, step 1 &rarr; b/run, step 2" in server.answer("/compare")
    damaged = RunReader(paths[1]).evaluation_files[2].path
    damaged.write_bytes(b"damaged")
    with InspectServer(*paths) as server:
        page = server.answer("/compare")
    assert "b/run, step 2</h1>" in page and damaged.name in page
    with pytest.raises(DataError, match=damaged.name):
        compare_two_runs(dict(zip("ab", paths, strict=True)))


def test_viewers_comparison_keeps_what_the_user_has_typed(tmp_path):
    form = "/compare?numbers=shown&sides_of=eval&sides=0:0+0:2&role="
    with InspectServer(finished(tmp_path, {0: 2, 2: 8}).run_path) as server:
        assert "run, step 1 &rarr; run, step 2" in server.answer(f"{form}train&a=0:1&b=0:2")
        with pytest.raises(RefusedForm, match=r'Invalid steps.*value="0:two".*has the steps 0, 2,'):
            server.answer(f"{form}eval&a=0:0&b=0:two")
        assert "(eval)" in server.answer("/group?role=eval&step=2&group=1")


def test_earlier_run_that_trained_on_its_evaluation_under_another_file_name_is_unverified(tmp_path):
    config = finished(tmp_path, {0: 2, 1: 19})
    (config.run_path / "inputs.json").write_text("{}")
    assert "unverified" not in summary(config)
    close_step(config.run_path, config, 0, {0: ["7", "7"]}, Role.TRAIN, incarnation=1)
    assert "unverified" in summary(config) and "held-out prompts" not in summary(config)
    assert "Training included 1 of the 20 evaluation prompts" in summary(config)


@pytest.mark.parametrize(
    ("num_shared", "sentence", "kind"),
    [(1, "Training included 1 of the 20 evaluation", "evaluation"), (20, "evaluated its training prompts", "training")],
)
def test_partial_overlap_with_training_is_counted(tmp_path, num_shared, sentence, kind):
    config = finished(tmp_path, {0: 2, 1: 19})
    write_inputs(config.run_path, InputRecord(num_shared=num_shared, num_evaluation_prompts=SIZE))
    text = summary(config)
    assert sentence in text and f"on 20 {kind} prompts" in text and "unverified" in text


def test_directory_of_an_evaluation_has_no_training_prompts(tmp_path):
    config = make_run(tmp_path / "run", ["7"] * SIZE)
    evaluate(config, 0, ["RR"] * SIZE, "R" * SIZE)
    (config.run_path / "run.json").write_text(json.dumps({"state": "done", "prompts_hash": ""}))
    assert "its 20 evaluation prompts" in summary(config) and "training prompts" not in summary(config)
    assert not re.search("model/|export", summary(config))


def test_review_of_a_fork_says_that_it_includes_the_parents_gain(tmp_path):
    config = finished(tmp_path, {0: 2, 2: 19, 3: 20}, selected=3)
    path = config.run_path
    for name in ("eval", "prompts"):
        (path / f"audit/{name}.jsonl").unlink()
    write_record(path / "fork.json", ForkRecord(parent="gone", parent_id="a", step=2, incarnation=0))
    (path / "review").mkdir()
    (path / JUDGEMENTS_FILE).touch()
    store_conclusion(path, "It is better.", 20)
    text = summary(config)
    assert "up to step 2, so it does not show what the fork added. It is better." in text
    assert "The fork is compared with its starting point" not in text
