"""Tests which stored scores may select a run's model: enough answers, and one complete way of grading."""

import pytest

from quorum.configs.choices import Choice
from quorum.orchestration.guard.selection import Candidates
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.records.export_evidence import is_verified
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.stretches import Stretch
from tests.support.run_builder import evaluate, make_run, other_training_file
from tests.support.settings_logs import log_choices, log_stretch


def evaluated(config, step, letter, health, attempt=0):
    evaluate(config, step, [letter * 2] * 20, letter * 20, attempt=attempt)
    MetricsWriter(config.run_path).log(step, 0, attempt, {"eval/agreement_mean": 1.0, "eval/health": health})


def run_with(path, num_answers, metric="auto"):
    checkpoint = {"export": "best", "best_metric": metric}
    answers = ["7"] * num_answers + [None] * (20 - num_answers)
    return make_run(path, answers, checkpoint=checkpoint, data=other_training_file(path))


@pytest.mark.parametrize(("num_answers", "step", "basis"), [(9, 4, "eval/health"), (10, 0, "accuracy")])
def test_fewer_than_ten_answers_neither_select_nor_verify(tmp_path, num_answers, step, basis):
    config = run_with(tmp_path / "run", num_answers)
    evaluated(config, 0, "w", 0.3)
    evaluated(config, 4, "w", 0.7)
    selection = Candidates.of_run(config.run_path, config).select([4])
    assert (selection.step, selection.basis) == (step, basis)
    assert is_verified(RunReader(config.run_path), step) == (num_answers == 10)


def test_two_answers_rank_models_only_if_the_user_has_chosen_their_metric(tmp_path):
    config = run_with(tmp_path / "run", 2, "eval/average_accuracy")
    evaluated(config, 0, "w", 0.3)
    evaluated(config, 4, "w", 0.7)
    assert Candidates.of_run(config.run_path, config).select([4]).step == 0
    log_choices(config.run_path, [Choice("checkpoint.best_metric", "eval/average_accuracy", "a test")])
    assert Candidates.of_run(config.run_path, config).select([4]) is None


def test_earlier_scores_select_until_all_evaluations_are_graded_again(tmp_path):
    config = run_with(tmp_path / "run", 20)
    path = config.run_path

    def outcome():
        accuracies = [row["eval/greedy_accuracy"] for row in RunReader(path).evaluations]
        return accuracies, Candidates.of_run(path, config).select([4]).step

    evaluated(config, 0, "R", 0.9)
    evaluated(config, 4, "w", 0.1)
    log_stretch(path, Stretch(incarnation=1, step=4, changes={"voting.extractor": ("boxed", "last_number")}))
    assert outcome() == ([1, 0], 0)
    evaluated(config, 0, "w", 0.1, attempt=1)
    assert outcome() == ([1, 0], 0)
    evaluated(config, 4, "R", 0.9, attempt=1)
    assert outcome() == ([0, 1], 4)
