"""Tests for publishing results after each run, and for resuming an experiment from its published curves."""

import json
import shutil
import signal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import typer

from quorum.cli.experiment import experiment
from quorum.configs.identity import has_result_fields, result_fields
from quorum.configs.load import load_config
from quorum.configs.yaml_text import write_yaml
from quorum.errors import DataError, Interrupted, StageError
from quorum.experiments import runner
from quorum.orchestration.records.jsonl import append_rows
from quorum.orchestration.records.run_dir import RunDir

RESULTS = Path("docs/results")
REPORT = Path("runs/experiments/mine/mine.md")
FILE = {
    "title": "Two arms",
    "base": "demo",
    "arms": {"srt": [], "soft": ["voting.rule=soft"]},
    "figures": {"lead": {"name": "alarm_lead"}, "won": {"name": "gain", "options": {"arm": "srt"}}},
}


class Trainer:
    """A fake `train` that writes a run whose accuracy rises and falls, or raises the error set in `failures`."""

    def __init__(self):
        self.made, self.failures = [], {}

    def __call__(self, config, resume):
        arm = config.run_path.parent.name
        if arm in self.failures:
            raise self.failures.pop(arm)
        self.made.append(arm)
        run = RunDir.create(config, "hash")
        (run.path / "audit").mkdir(exist_ok=True)
        for step, (accuracy, health) in enumerate([(0.5, 0.5), (1.0, 1.0), (1.0, 0.75), (0.625, 0.5)]):
            place = {"step": step, "branch": 0, "incarnation": 0}
            seen = place | {"eval/agreement_mean": 0.5, "eval/health": health, "eval/average_accuracy": accuracy}
            append_rows(
                run.path / "metrics.jsonl", [seen, place | {"time/step_seconds": 450.0, "learn/num_updates": 0}]
            )
            sources = {"sums": {"average_accuracy": [accuracy, 0, 1], "majority_accuracy": [accuracy, 0, 1]}}
            append_rows(run.path / "audit/eval.jsonl", [seen | {"sources": sources}])
            shared = place | {"role": "eval", "data_source": "sums", "is_correct": False}
            scores = [{"prompt_id": "a", "average_accuracy": accuracy}, {"prompt_id": "b", "average_accuracy": 0.25}]
            append_rows(run.path / "audit/prompts.jsonl", [shared | one for one in scores])
        run.set_state("done")
        run.close()


@pytest.fixture
def trainer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.yaml").write_text(write_yaml(FILE))
    monkeypatch.setattr(runner, "check_inputs_exist", lambda runs: None)
    monkeypatch.setattr(runner, "train", made := Trainer())
    return made


def figures():
    return json.loads((RESULTS / "summary.json").read_text())["experiments"]["mine"]["figures"]


@pytest.mark.slow
def test_experiment_resumes_from_published_curves_with_identical_results(trainer):
    experiment("mine.yaml", publish=True)
    whole = {path.name: path.read_bytes() for path in RESULTS.iterdir()}
    assert figures() == {"lead": pytest.approx(0.1 / 0.375), "won": 0.125}
    report = REPORT.read_text()
    assert whole.keys() == {"mine.md", "mine.svg", "mine.parquet", "summary.json"}
    assert whole["mine.md"].decode() == report and "evaluation: 1 hours\n" in report
    shutil.rmtree("runs")
    shutil.rmtree(RESULTS)

    trainer.made, trainer.failures = [], {"soft": Interrupted("Ctrl-C")}
    with pytest.raises(Interrupted):
        experiment("mine.yaml", publish=True)
    assert figures() == {"lead": None, "won": 0.125} and "1 of 2" in REPORT.read_text()
    shutil.rmtree("runs")
    experiment("mine.yaml", publish=True)
    assert trainer.made == ["srt", "soft"]
    assert {path.name: path.read_bytes() for path in RESULTS.iterdir()} == whole
    assert REPORT.read_text() == report


def test_stopped_experiment_gives_one_instruction_to_resume(trainer):
    trainer.failures = {"srt": Interrupted(signal.SIGTERM, "quorum train --resume RUN")}
    with pytest.raises(Interrupted) as stopped:
        experiment("mine.yaml")
    assert str(stopped.value) == "stopped by SIGTERM"
    assert stopped.value.__notes__ == ["Run the same command again to resume the experiment."]


@pytest.mark.slow
def test_published_runs_are_reused_only_with_publish_and_the_same_settings(trainer):
    experiment("mine.yaml", publish=True)
    experiment("mine.yaml", out=Path("again"))
    experiment("mine.yaml", ["learner.learning_rate=0.5"], out=Path("other"), publish=True)
    assert trainer.made == ["srt", "soft"] * 3


def test_newly_added_setting_invalidates_a_stored_run_only_if_it_is_changed():
    stored = result_fields(load_config("demo"))
    del stored["voting.elect.min_margin"]
    assert has_result_fields(load_config("demo"), stored)
    assert not has_result_fields(load_config("demo", ["voting.elect.min_margin=0.5"]), stored)


def test_arms_publish_separately_and_record_the_command_without_arm_options(trainer, monkeypatch):
    monkeypatch.setattr("sys.argv", ["quorum", "experiment", "--arm=soft", "mine.yaml", "--arm", "soft", "--publish"])
    experiment("mine.yaml", arm=["soft"], publish=True)
    assert trainer.made == ["soft"] and "`quorum experiment mine.yaml`" in REPORT.read_text()
    trainer.failures = {"srt": StageError("it died")}
    with pytest.raises(typer.Exit):
        experiment("mine.yaml", out=Path("elsewhere"), arm=["srt"], publish=True)
    assert set(pq.read_table(RESULTS / "mine.parquet")["arm"].to_pylist()) == {"soft"}


@pytest.mark.slow
def test_curves_without_run_metadata_are_ignored_and_a_broken_file_is_rejected(trainer):
    RESULTS.mkdir(parents=True)
    (RESULTS / "mine.parquet").write_text("version https://git-lfs")
    with pytest.raises(DataError, match="mine.parquet"):
        experiment("mine.yaml", publish=True)
    assert not trainer.made
    pq.write_table(pa.table({"arm": ["srt"], "seed": [0], "step": [0]}), RESULTS / "mine.parquet")
    experiment("mine.yaml", publish=True)
    assert trainer.made == ["srt", "soft"]
