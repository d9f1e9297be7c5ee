"""Tests for arms that start from another arm's model."""

import json
from dataclasses import replace

import pyarrow.parquet as pq
import pytest

from quorum.configs.experiment import load_experiment
from quorum.configs.identity import result_fields
from quorum.configs.sections import changed
from quorum.configs.yaml_text import write_yaml
from quorum.errors import ConfigError, StageError
from quorum.experiments.figures import FIGURES, RunCurves
from quorum.experiments.report import Provenance, Results, gather
from quorum.experiments.runner import arm_runs, cells_of, run_all, run_on_cluster
from quorum.experiments.stages import check_stages, needed_runs, without_published_evaluations
from quorum.experiments.stored_runs import curves_table, stored_runs
from quorum.orchestration.jobs import client
from quorum.utils.progress import open_tasks
from tests.unit.experiments.test_arms import leave

CHAIN = {"easy": {}, "medium": {"starts_from": "easy"}, "hard": {"starts_from": "medium"}, "other": {}}


@pytest.fixture
def load(tmp_path):
    def load(**arms):
        path = tmp_path / "stages.yaml"
        path.write_text(write_yaml({"title": "Stages", "base": "demo", "arms": CHAIN | arms}))
        name, experiment = load_experiment(path, FIGURES)
        return experiment, arm_runs(name, experiment, tmp_path)

    return load


def finish(run):
    leave(run, "done")
    (run.path / "model").mkdir()


def test_run_takes_the_model_with_its_own_seed_or_else_the_first(load, tmp_path):
    _, runs = load(medium={"starts_from": "easy", "seeds": 2}, hard={"starts_from": "medium", "seeds": 2})
    assert [(run.name, run.parent.name, run.config.model.path) for run in runs[-2:]] == [
        ("medium seed 1", "easy seed 0", str(tmp_path / "easy/seed-0/model")),
        ("hard seed 1", "medium seed 1", str(tmp_path / "medium/seed-1/model")),
    ]


@pytest.mark.parametrize(
    ("arms", "message"),
    [
        ({"easy": {"starts_from": "easy"}}, "no arm 'easy' above"),
        ({"easy": {"starts_from": "hard"}}, "no arm 'hard' above"),
        ({"easy": {"distill": {"method": "sft"}}}, "trains offline"),
        ({"other": {"distill": {"method": "sft"}, "evaluate": False}}, "always evaluated"),
        ({"easy": ["run.mode=rollout_only"]}, "exports no model"),
        ({"hard": {"starts_from": "easy", "overrides": ["model.path=x"]}}, "also sets model.path"),
    ],
)
def test_impossible_stages_are_refused(load, arms, message):
    with pytest.raises(ConfigError, match=message):
        check_stages(load(**arms)[1], [])


def test_single_arm_needs_its_finished_parent(load):
    _, (easy, medium, *_) = load()
    with pytest.raises(ConfigError, match="Add --arm easy"):
        check_stages([easy, medium], [medium])
    finish(easy)
    check_stages([easy, medium], [medium])


def test_run_is_not_reused_if_its_parent_was_removed_or_exchanged(load):
    _, runs = load()
    finish(runs[2])
    with pytest.raises(ConfigError, match="whose run is gone"):
        check_stages(runs, runs[:2])
    with pytest.raises(ConfigError, match="changed: starts_from"):
        load(hard={"starts_from": "easy"})[1][2].status()


def test_failed_stage_blocks_only_the_stages_after_it(load, monkeypatch):
    started = []

    def train(config, resume):
        started.append(config.run_path.parent.name)
        raise StageError("The learner failed.")

    monkeypatch.setattr("quorum.experiments.runner.train", train)
    outcomes = run_all(load()[1], str)
    assert started == ["easy", "other"]
    assert "starts from medium seed 0" in str(outcomes[2].error)


def test_time_estimate_does_not_count_failed_or_blocked_runs_as_finished_work(load, monkeypatch):
    runs = {run.arm: run for run in load(last={})[1]}
    shares = {}

    def train(config, resume):
        arm, task = config.run_path.parent.name, open_tasks()[-1]
        shares[arm] = (task.share, task.current_share)
        if arm == "easy":
            raise StageError("The learner failed.")
        finish(runs[arm])

    monkeypatch.setattr("quorum.experiments.runner.train", train)
    run_all(list(runs.values()), str)
    assert shares == {"easy": (0, 0.2), "other": (0, 0.5), "last": (0.5, 0.5)}


def test_job_waits_for_its_parent_while_other_jobs_start(load, ray, jobs):
    experiment, runs = load()
    ray.ends = [("SUCCEEDED", None, 0), ("SUCCEEDED", None, 0), ("FAILED", None, 3)]

    def say(text):
        if text.startswith("easy") and "exit code 0" in text:
            finish(runs[0])

    outcomes = run_on_cluster("x", experiment, runs, jobs, say, at_once=4, working_dir=None)
    assert [sent["metadata"][client.NAME] for sent in ray.sent] == [
        "x-easy-seed-0",
        "x-other-seed-0",
        "x-medium-seed-0",
    ]
    assert [outcome.error is None for outcome in outcomes] == [True, False, False, True]


def test_published_stages_are_repeated_only_if_their_model_is_needed(load):
    _, runs = load()
    published = {("easy", 0), ("medium", 0), ("other", 0)}
    assert needed_runs(runs, published | {("hard", 0)}) == []
    assert needed_runs(runs, published) == runs[:3]
    finish(runs[1])
    assert needed_runs(runs, published) == [runs[2]]


def test_published_stage_trains_again_without_evaluation(load, monkeypatch):
    runs = without_published_evaluations(load()[1], {("easy", 0), ("other", 0)})
    is_evaluated = {}

    def train(config, resume):
        run = next(run for run in runs if run.path == config.run_path)
        is_evaluated[run.arm] = bool(config.evaluation.data)
        finish(replace(run, config=config))

    monkeypatch.setattr("quorum.experiments.runner.train", train)
    assert [outcome.error for outcome in run_all(runs, str)] == [None] * 4
    assert is_evaluated == {"easy": False, "medium": True, "hard": True, "other": True}
    assert without_published_evaluations(load()[1], {("easy", 0)})[0].status() == "done"


def test_job_of_a_published_stage_has_no_evaluation(load, ray, jobs):
    experiment, runs = load()
    ray.ends = [("SUCCEEDED", None, 0)]
    easy = without_published_evaluations(runs, {("easy", 0)})[0]
    run_on_cluster("x", experiment, [easy], jobs, str, at_once=1, working_dir=None)
    assert "evaluation.data=[]" in ray.sent[0]["entrypoint"]


@pytest.mark.parametrize("override", ["checkpoint.export=best", "guard.on_alarm=[stop]", "checkpoint={}"])
def test_stage_keeps_evaluations_that_can_change_its_model(load, override):
    assert not without_published_evaluations(load(easy=[override])[1], {("easy", 0)})[0].is_model_only


def test_stage_that_was_evaluated_on_this_machine_is_still_accepted(load):
    _, runs = load()
    finish(runs[0])
    easy = without_published_evaluations(runs, {("easy", 0)})[0]
    assert not easy.is_model_only and easy.status() == "done"


@pytest.mark.parametrize(("grad_norm", "num_warnings"), [(0.25, 0), (0.2500001, 1)])
def test_repeated_stage_keeps_its_published_results_and_is_compared_with_them(load, grad_norm, num_warnings):
    experiment, runs = load()
    published = RunCurves("easy", 0, {"learn/grad_norm": {0: 0.25}}, run_id="published")
    runs = without_published_evaluations(runs, {("easy", 0)})
    row = {"step": 0, "branch": 0, "incarnation": 0, "learn/grad_norm": grad_norm}
    for run in runs[:2]:
        finish(replace(run, config=run.trained_config))
        (run.path / "metrics.jsonl").write_text(json.dumps(row) + "\n")
    results = gather("x", experiment, runs, command="", machine="", earlier={("easy", 0): published})
    assert results.runs["easy"] == [published]
    assert sum("trained more than once" in line for line in results.lines()) == num_warnings


def test_changed_stage_invalidates_the_published_stages_after_it(load, tmp_path):
    _, runs = load()
    path = tmp_path / "stages.parquet"
    curves = [
        RunCurves(run.arm, 0, {}, model=run.config.model.path, settings=result_fields(run.config)) for run in runs
    ]
    pq.write_table(curves_table({"all": curves}), path)
    assert list(stored_runs(path, [runs[2]])) == [("hard", 0)]
    assert list(stored_runs(path, load(easy=["run.num_steps=3"])[1])) == [("other", 0)]
    assert ("hard", 0) not in stored_runs(path, load(hard={"starts_from": "easy"})[1])


def test_base_row_excludes_later_stages_and_untrained_arms():
    def curves(arm, model, *accuracies):
        rows = [{"sources": {"test": {"average_accuracy": [one], "majority_accuracy": [one]}}} for one in accuracies]
        return RunCurves(arm, 0, {}, dict(enumerate(rows)), model=model)

    runs = [curves("easy", "base", 0.1, 0.4), curves("hard", "easy/model", 0.4, 0.6), curves("hint", "base", 0.5)]
    cells = cells_of(runs, 0, later_stages={"hard"})
    assert [(cell.arm, cell.average) for cell in cells] == [("base", 0.1), ("easy", 0.4), ("hard", 0.6), ("hint", 0.5)]


def test_report_warns_if_a_starting_model_was_trained_again(load):
    runs = {
        "easy": [RunCurves("easy", 0, {}, run_id="new")],
        "medium": [RunCurves("medium", seed, {}, parent_id=parent) for seed, parent in enumerate(["old", "new"])],
    }
    lines = Results(load()[0], runs, {}, [], Provenance("", "", "", "", "")).lines()
    [warning] = [line for line in lines if line.startswith("Warning")]
    assert "medium seed 0" in warning


def test_stored_arm_keeps_its_held_out_prompts_and_its_limits(tmp_path):
    (tmp_path / "p.csv").write_text("prompt\n" + "".join(f"{n}+1\n" for n in range(300)))
    base = {"overrides": ["model.path=m", f"data.train.0.path={tmp_path}/p.csv"]}
    (tmp_path / "e.yaml").write_text(write_yaml({"title": "Plain", "base": base, "arms": {"a": []}}))
    name, experiment = load_experiment(tmp_path / "e.yaml", FIGURES)
    [new] = arm_runs(name, experiment, tmp_path)
    assert new.config.evaluation.data[0].part == "held_out"
    earlier = {"data.train.0.part": "all", "evaluation.data": (), "learner.dither": False}
    leave(replace(new, config=changed(new.config, earlier | {"rollout.max_completion_tokens": 77})), "done")
    [stored] = arm_runs(name, experiment, tmp_path)
    assert (stored.status(), stored.config.evaluation.data) == ("done", ())
    assert stored.measured_config.evaluation_completion_tokens == 77
