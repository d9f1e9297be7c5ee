"""Tests that a reward function receives the label that it expects, or that the user is told."""

from __future__ import annotations

import numpy as np
import pytest

from quorum import vote
from quorum.errors import ConfigError, VotingError
from quorum.orchestration.monitoring.reward_metrics import ConstantTermWarning, with_reward_terms
from quorum.voting.rewards.reward_output import attach_output, log_output

SUMS = ["The answer is 72", "The answer is 72", "The answer is 70"]


def integer(solution_str, ground_truth):
    return int(solution_str.split()[-1]) == ground_truth


def any_target(solution_str, ground_truth):
    return solution_str.endswith(tuple(ground_truth["target"]))


def ends_with(texts, labels):
    return list(map(str.endswith, texts, labels))


@pytest.mark.parametrize(
    "term",
    [
        {"function": integer, "label_template": "{label:json}"},
        {"function": any_target, "label_template": {"target": ["{label}"], "style": 1}},
        lambda completions, label: ends_with(completions, label),
        lambda completions, answers, **kwargs: ends_with(completions, answers),
        lambda solution_str, gold_answer: solution_str.endswith(gold_answer),
        lambda data_sources, solution_strs, ground_truths, extra_infos: ends_with(solution_strs, ground_truths),
        {"function": lambda completions, **kwargs: ends_with(completions, kwargs["sum"]), "needs_label": "sum"},
        {"function": lambda solution_str, ground_truth: -solution_str.endswith(ground_truth), "weight": -1},
        lambda data_source, solution_str: data_source == "sums" and "72" in solution_str,
    ],
)
def test_winners_are_rewarded_without_a_warning(term, caplog):
    assert vote([SUMS], rewards=[term], columns={"data_source": ["sums"]})[0].rewards.tolist() == [1, 1, 0]
    assert caplog.messages == []


@pytest.mark.parametrize("scores", [[0, 0, 0], [0.1, 0.1, 0.1], [0, 0, 1], [None] * 3])
def test_function_that_does_not_favor_the_winners_gets_one_warning(scores, caplog):
    def mine(completions, solution):
        return scores

    voted = vote([SUMS] * 6, rewards=[{"function": mine, "label_template": "${label}$"}])
    ConstantTermWarning().check([group.tally for group in voted])
    [message] = caplog.messages
    assert "mine did not favor the vote's winners in 6 of 6 groups" in message and "label '$72$'" in message


@pytest.mark.parametrize(("scores", "num_warnings"), [([0, 0, 0], 0), ([0, 0, 1], 1)])
def test_rare_tie_is_tolerated_but_a_rewarded_loser_is_not(scores, num_warnings, caplog):
    replies = [[1, 1, 0]] * 9 + [scores]
    vote([SUMS] * 10, rewards=[lambda completions, solution: replies.pop()])
    assert len(caplog.messages) == num_warnings


@pytest.mark.parametrize(("template", "num_warnings"), [("{label}", 1), ("{label:json}", 0)])
def test_unanimous_step_warns_only_if_nothing_is_rewarded(template, num_warnings, caplog):
    [voted] = vote([SUMS[:1] * 16], rewards=[{"function": integer, "label_template": template}])
    ConstantTermWarning().check([voted.tally])
    assert len(caplog.messages) == caplog.text.count("label_template") == num_warnings


def test_function_that_never_gets_a_label_is_named(caplog):
    vote([SUMS], extractor="boxed", rewards=[integer])
    assert "integer was not called" in caplog.text


def test_column_and_default_keep_their_values_with_a_warning(caplog):
    [listed] = vote([SUMS], rewards=[lambda completions, label: label], columns={"label": [5]})
    [default] = vote([SUMS], rewards=[lambda solution_str, label=4: label])
    assert (listed.rewards.tolist(), default.rewards.tolist()) == ([5] * 3, [4] * 3)
    assert "not label-free" in caplog.messages[0] and "`needs_label` to label" in caplog.messages[1]


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (any_target, "TypeError.*the label '72'.*label_template"),
        (lambda completions, **kwargs: kwargs["label"], "`needs_label` to label"),
        (lambda completions, **kwargs: kwargs["trainer_state"], "'trainer_state', which is not available"),
        (lambda solution_str, extra_info: extra_info["answer"], "read the argument ground_truth"),
        (lambda solution_str, data_source: {}[data_source], "a column data_source"),
    ],
)
def test_advice_suggests_neither_ground_truth_nor_retries(function, message):
    with pytest.raises(VotingError, match=message) as caught:
        vote([SUMS], rewards=[function])
    assert "voting.columns" not in str(caught.value) and "reward_retries" not in str(caught.value)


@pytest.mark.parametrize(
    ("fields", "message"),
    [({"label_template": {"label": None}}, "YAML needs the quotes"), ({"needs_label": "gold"}, "no parameter 'gold'")],
)
def test_label_that_would_go_nowhere_is_refused(fields, message):
    with pytest.raises(ConfigError, match=message):
        vote([SUMS], rewards=[{"function": integer, **fields}])


def test_further_numbers_are_logged_but_not_rewarded():
    def batch(solution_strs):
        return [{"score": 1, "is ok": np.True_, "pred": "72"}, {"score": 0, "is ok": 0, "x": np.nan, "y": 10**400}, 2]

    def logs(completions, log_metric):
        log_metric("size", len(completions))
        return [0] * 3

    [voted] = vote([SUMS], rewards=[batch, logs])
    assert voted.rewards.tolist() == [1, 0, 2] and voted.terms.keys() == {"batch", "logs"}
    means = {"batch": 1, "batch/is_ok": 0.5, "logs": 0, "logs/size": 3}
    assert with_reward_terms({}, [voted.tally], []) == {f"reward/{name}_mean": mean for name, mean in means.items()}


def test_output_of_a_voting_worker_is_logged_once(caplog):
    caplog.set_level("INFO", "quorum")
    tally, output = vote([SUMS])[0].tally, ["mine printed: 100%s"]
    assert [log_output(attach_output(tally, output)) for _ in range(2)] == [tally] * 2
    assert caplog.messages == ["mine printed: 100%s"]
