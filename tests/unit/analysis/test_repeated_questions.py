"""The copies of a question count as one observation in every interval."""

from dataclasses import replace
from itertools import combinations

import numpy as np
import pytest

from quorum.analysis.evaluation import EvaluationPair, compare_evaluations, read_evaluation
from quorum.analysis.report.report import story
from quorum.analysis.review.items import make_items, read_replies
from quorum.experiments.figures import read_run
from quorum.offline.majority_check import check_majority
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.orchestration.records.jsonl import append_rows
from quorum.orchestration.records.run_reader import RunReader
from quorum.stats import mean_interval, paired_difference
from quorum.types import Role
from tests.support.run_builder import audit, close_step, group_on, make_run, make_tally, other_training_file, prompt_id

QUESTIONS = 30


def greedy_run(folder, copies):
    """Store a run whose model answers 6 questions correctly before training, and 7 after it."""
    evaluation = {"data": [{"path": str(folder / "sums.jsonl")}], "temperature": 0}
    config = make_run(
        folder / "run", ["7"] * QUESTIONS * copies, evaluation=evaluation, data=other_training_file(folder / "run")
    )
    close_step(config.run_path, config, 3, {0: ["7", "7"]}, Role.TRAIN)
    for step, num_right in ((0, 6), (4, 7)):
        groups, records = [], []
        for row in range(QUESTIONS * copies):
            answers = ["7" if row % QUESTIONS < num_right else "1"]
            groups.append(replace(group_on(config, row, answers, Role.EVAL), prompt_text=f"q{row % QUESTIONS}"))
            records.append(StepRecord(groups[-1].key, make_tally(row, answers)))
        GroupLogWriter(str(config.run_path), 0).close_step(step, 0, Role.EVAL, records, *groups)
    append_rows(config.run_path / "metrics.jsonl", [{"step": 3, "branch": 0, "incarnation": 0}])
    audit(config.run_path, config)
    return RunReader(config.run_path)


@pytest.fixture(scope="module")
def repeated(tmp_path_factory):
    return greedy_run(tmp_path_factory.mktemp("repeated"), 32)


def test_copies_change_no_interval(repeated, tmp_path):
    once = greedy_run(tmp_path, 1)
    for name in (
        "num_prompts",
        "average_accuracy",
        "majority_accuracy",
        "greedy_accuracy",
        "generation_verification_gap",
    ):
        assert repeated.evaluations[-1]["macro"][name] == pytest.approx(once.evaluations[-1]["macro"][name])
    ours, theirs = (compare_evaluations(run).change("greedy").difference for run in (repeated, once))
    assert ours == pytest.approx(theirs)
    summary = " ".join(story(repeated.path).split())
    assert "no clear change" in summary and "30 held-out prompts" in summary


def test_review_probe_and_experiment_count_each_question_once(repeated):
    replies = {step: read_replies(file.path) for step, file in repeated.evaluation_files.items()}
    assert len(make_items(replies, repeated.config)) == QUESTIONS
    assert check_majority(repeated.path, 0, []).over_sampled.num_prompts == QUESTIONS
    assert len(read_run("vote", 0, repeated.path).last_scores) == QUESTIONS


@pytest.mark.slow
def test_equal_models_rarely_get_a_clear_verdict(repeated):
    ids = [prompt_id(repeated.config, row) for row in range(QUESTIONS * 32)]

    def evaluation(right):
        rows = [{"data_source": "sums", "average_accuracy": float(one), "is_correct": one} for one in right] * 32
        return read_evaluation(repeated, 0, dict(zip(ids, rows, strict=True)))

    # Any two of these equally good models differ on about a fifth of the questions.
    generator = np.random.default_rng(0)
    shared = np.arange(QUESTIONS) % 2 == 0
    models = [evaluation(shared ^ (generator.random(QUESTIONS) < 0.113)) for _ in range(46)]
    clear = [EvaluationPair(*pair).change("greedy").direction != 0 for pair in combinations(models, 2)]
    assert np.mean(clear) <= 0.06


def test_question_has_one_weight_however_often_and_wherever_it_occurs():
    assert mean_interval([1, 1, 1, 0, 0], list("aaaaa"), list("xxxxy")) == pytest.approx(
        mean_interval([0.75, 0], list("aa"))
    )
    in_two_sets = paired_difference([1, 0, 1, 0], [0] * 4, list("aabb"), list("xyxy"))
    assert in_two_sets == pytest.approx(paired_difference([1, 0], [0, 0], list("aa")))
