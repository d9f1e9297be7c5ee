"""Tests reward functions, the verifier and the validation of rewards, through `vote`."""

from __future__ import annotations

import asyncio
import re
import sys
import threading
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from quorum import vote
from quorum.configs import trust
from quorum.configs.identity import identity_differences
from quorum.errors import ConfigError, DataError, VotingError
from quorum.orchestration.jobs.upload_checks import _input_paths
from quorum.orchestration.monitoring.reward_metrics import ConstantTermWarning
from quorum.types import EndState
from quorum.voting import VOTE_RULES, Entry, VoteRule, Voting, VotingSection
from quorum.voting.rewards import reward_functions
from quorum.voting.rules import pay_members
from tests.support import reward_examples
from tests.support.builders import make_group, run_config
from tests.support.reward_examples import length, reward_server
from tests.support.worker_processes import left_after

MAJORITY = [r"\boxed{7}", r"So \boxed{7}", r"\boxed{3}", "no idea"]
TIED = [r"\boxed{7}", r"So \boxed{3}"]
UNANIMOUS = [r"\boxed{7}", r"So \boxed{7}"]
EXAMPLES = "tests.support.reward_examples"
THIRDS = [r"<think>a</think> \boxed{\frac{1}{3}}", r"\boxed{\frac{1}{3}}", r"<think>b</think> \boxed{\frac{1}{2}}", "?"]
TRL_TERMS = ["trl.rewards:accuracy_reward", {"function": "trl.rewards:think_format_reward", "weight": 0.5}]


def limits(**values):
    return VotingSection(service={"reward_workers": 4, **values})


def matches(completions, solution, **kwargs):
    return [float(label in text) for text, label in zip(completions, solution, strict=True)]


# ---- Signatures


@pytest.mark.slow
def test_trl_rewards_run_unchanged():
    rewards = pytest.importorskip("trl.rewards")
    [named] = vote([THIRDS], rewards=TRL_TERMS)
    [given] = vote([THIRDS], rewards=[rewards.accuracy_reward, rewards.think_format_reward])
    assert named.terms == given.terms == {"accuracy_reward": (1, 1, 0, 0), "think_format_reward": (1, 0, 1, 0)}
    assert named.rewards.tolist() == [1.5, 1, 0.5, 0]


@pytest.mark.slow
def test_label_template_lets_trl_parse_latex():
    pytest.importorskip("trl.rewards")
    term = {"function": "trl.rewards:accuracy_reward", "label_template": "${label}$"}
    [voted] = vote([[r"\boxed{2\sqrt{2}}", r"\boxed{2\sqrt{2}}", r"\boxed{2}"]], rewards=[term])
    assert voted.rewards.tolist() == [1, 1, 0]


@pytest.mark.slow
def test_values_equal_those_of_grpo_trainer():
    trl = pytest.importorskip("trl")
    from accelerate import PartialState
    from trl.rewards import accuracy_reward, get_soft_overlong_punishment, think_format_reward

    group = make_group([[1] * count for count in (3, 5, 7, 9)], texts=THIRDS)
    functions = [accuracy_reward, think_format_reward, get_soft_overlong_punishment(30, 29)]
    [voted] = vote([group], rewards=functions)
    names = ["accuracy_reward", "think_format_reward", "soft_overlong_punishment_reward"]
    trainer = SimpleNamespace(
        accelerator=PartialState(),
        args=SimpleNamespace(report_to=[]),
        reward_funcs=functions,
        reward_func_names=names,
        reward_processing_classes=[None] * 3,
        state=SimpleNamespace(global_step=0),
        environments=None,
        _log_completion_extra=lambda *_: None,
        _log_metric=lambda *_: None,
    )
    expected = trl.GRPOTrainer._calculate_rewards(
        trainer,
        [{"solution": voted.pseudo_label}] * 4,
        [[{"role": "user", "content": "?"}]] * 4,
        [[{"role": "assistant", "content": text}] for text in THIRDS],
        [completion.token_ids.tolist() for completion in group.completions],
    ).numpy()
    assert expected.any(axis=0).all()
    assert np.array([voted.terms[name] for name in names], dtype=np.float32).T.tolist() == expected.tolist()


@pytest.mark.slow
@pytest.mark.parametrize("function", [f"{EXAMPLES}:compute_score", reward_examples.compute_score])
@pytest.mark.parametrize("column", ["points", "extra_info.points"])
def test_verl_function_runs_unchanged(function, column):
    [voted] = vote([MAJORITY], rewards=[{"function": function, "options": {"bonus": 0.5}}], columns={column: [2]})
    expected = [reward_examples.compute_score("", text, "7", {"points": 2}, 0.5)["score"] for text in MAJORITY]
    assert voted.rewards.tolist() == expected == [2.5, 2.5, 0.5, 0.5]


def test_asynchronous_verl_function_scores_a_group_concurrently():
    barrier = asyncio.Barrier(len(MAJORITY))

    async def score(solution_str, ground_truth):
        await barrier.wait()
        return ground_truth in solution_str

    assert vote([MAJORITY], limits(reward_seconds=5), rewards=[score])[0].rewards.tolist() == [1, 1, 0, 0]


def test_trl_function_receives_prompts_columns_and_the_label():
    seen = {}

    async def spy(completions, answer, **kwargs):
        seen.update(kwargs, completions=completions, answer=answer)
        return np.zeros(2)

    chat = [{"role": "user", "content": "3 + 4?"}]
    term = {"function": spy, "label_template": "${label}$"}
    vote([UNANIMOUS], rewards=[term], prompts=[chat], columns={"info.unit": ["km"]})
    assert seen["completions"] == [[{"role": "assistant", "content": text}] for text in UNANIMOUS]
    assert (seen["prompts"], seen["info"]) == ([chat] * 2, [{"unit": "km"}] * 2)
    assert seen["answer"] == seen["solution"] == seen["ground_truth"] == ["$7$"] * 2
    vote([UNANIMOUS], rewards=[spy], prompts=["3 + 4?"])
    assert (seen["prompts"], seen["completions"]) == (["3 + 4?"] * 2, UNANIMOUS)
    vote([UNANIMOUS], rewards=[{"function": spy, "needs_label": False}])
    assert seen["answer"] == [None, None]


@pytest.mark.parametrize(
    ("term", "message"),
    [
        (lambda text, answer: 0, r"parameters \(text, answer\), which match neither"),
        (lambda completions, unit: 0, "requires the argument 'unit'.*voting.columns"),
        ({"function": lambda completions: 0, "options": {"scale": 2}}, "no parameter 'scale'"),
        (f"{EXAMPLES}:lenght", "cannot find tests.support.reward_examples:lenght"),
        ("no_such_module:f", "voting.rewards: module 'no_such_module' cannot be imported"),
        ("rewards.py", "not of the form module:function"),
        ({"function": length, "name": "vote"}, "'vote' of the term python:length is already in use"),
        (lambda completions, trainer_state: 0, "function lambda requires TRL's argument 'trainer_state'"),
        (lambda completions, **kwargs: kwargs.get("solution"), "seems to read 'solution'.*needs_label"),
        (lambda solution_str, **kwargs: kwargs.get("ground_truth"), "seems to read 'ground_truth'"),
        ({"function": length, "weight": 0}, "every term has the weight 0"),
        ("self_certainty", "available only during training"),
    ],
)
def test_unusable_term_is_refused(term, message):
    with pytest.raises(ConfigError, match=message):
        vote([MAJORITY], rewards=[term])


@pytest.mark.parametrize(("needs_label", "expected"), [(True, [1, 1, 0, 0]), (False, [0, 0, 0, 0])])
def test_needs_label_decides_whether_kwargs_hold_the_label(needs_label, expected):
    def score(solution_str, **kwargs):
        return str(kwargs.get("ground_truth")) in solution_str

    assert vote([MAJORITY], rewards=[{"function": score, "needs_label": needs_label}])[0].rewards.tolist() == expected


def test_label_does_not_replace_an_argument_of_a_partial_function():
    def contains(completions, answer, **kwargs):
        return [answer in text for text in completions]

    function = partial(contains, answer="3")
    majority, tied = vote([MAJORITY, TIED], rewards=[function])
    assert (majority.rewards.tolist(), tied.rewards.tolist()) == ([0, 0, 1, 0], [0, 1])
    [changed] = vote([MAJORITY], rewards=[{"function": function, "options": {"answer": "idea"}}])
    assert changed.rewards.tolist() == [0, 0, 0, 1]


def test_function_that_mistakes_messages_for_strings_gets_one_warning(caplog):
    chats = [[{"role": "user", "content": "?"}]] * 4
    terms = [length, {"function": length, "format": "text", "name": "characters"}]
    tallies = [group.tally for group in vote([MAJORITY] * 4, rewards=terms, prompts=chats)]
    warning = ConstantTermWarning()
    for step in (tallies[:1], tallies, tallies):
        warning.check(step)
    [message] = caplog.messages
    assert "reward/length_mean returned 1.0 for all 16 completions" in message


# ---- Combining terms


def test_reward_is_the_weighted_sum():
    terms = [
        {"function": "vote", "weight": 2},
        {"function": length, "weight": -0.5},
        {"function": matches, "weight": 0},
    ]
    [voted] = vote([MAJORITY], rewards=terms)
    assert voted.rewards.tolist() == [2 - 4.5, 2 - 6, -4.5, -3.5]
    assert voted.terms == {"length": (9, 12, 9, 7), "matches": (1, 1, 0, 0)}


def test_list_of_floats_is_added_in_tied_and_unanimous_groups():
    tied, unanimous, equal = vote(
        [TIED, UNANIMOUS, UNANIMOUS[:1] * 2], rewards=["vote", length, matches], no_signal="drop"
    )
    assert (tied.pseudo_label, tied.rewards.tolist(), tied.scored.kl_mask) == (None, [9, 12], True)
    assert "matches" not in tied.terms
    assert unanimous.rewards.tolist() == [11, 14]
    assert equal.end_state is EndState.NO_SIGNAL


def test_no_signal_filter_sees_terms_that_need_the_label():
    def starts_with_box(completions, solution):
        return [text.startswith("\\boxed") for text in completions]

    unanimous, tied = vote([UNANIMOUS, TIED], rewards=["vote", starts_with_box], no_signal="drop")
    assert unanimous.rewards.tolist() == [2, 1] and tied.end_state is EndState.NO_LABEL


def test_gate_also_drops_a_tied_group_with_other_rewards():
    [tied] = vote([TIED], rewards=["vote", length], **{"gate.min_agreement": 0.3})
    assert tied.end_state is EndState.BELOW_THRESHOLD


def test_none_means_not_applicable():
    def some(completions):
        return [1.0, 0.0, 1.0, None] if len(completions) == 4 else [None, None]

    [with_vote] = vote([MAJORITY], rewards=["vote", some])
    assert (with_vote.rewards.tolist(), with_vote.trained.all()) == ([2, 1, 1, 0], True)
    alone, unscored, tied = vote([MAJORITY, UNANIMOUS, TIED], rewards=[some])
    assert (alone.rewards.tolist(), alone.trained.tolist()) == ([1, 0, 1, 0], [True, True, True, False])
    assert (unscored.end_state, tied.end_state) == (EndState.NO_SIGNAL, EndState.NO_LABEL)


def test_trl_function_can_read_only_the_tokens():
    group = make_group([[5], [5, 6]], texts=UNANIMOUS)
    assert vote([group], rewards=[lambda completion_ids: list(map(len, completion_ids))])[0].rewards.tolist() == [1, 2]


def test_verifier_overturns_a_wrong_majority():
    def solves(solution_str, ground_truth, extra_info):
        return 2 * int(ground_truth) == extra_info["double"]

    right, none_right = vote([MAJORITY, MAJORITY], verifier=solves, columns={"double": [6, 1]})
    assert (right.pseudo_label, right.rewards.tolist()) == ("3", [0, 0, 1, 0])
    assert right.terms == {"verifier": (0, 0, 1, None)}
    assert none_right.end_state is EndState.NO_LABEL
    with pytest.raises(VotingError, match="cannot have a negative weight"):
        vote([MAJORITY], verifier=lambda solution_str: -1)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["fields", "consensus"])
def test_only_accepted_answer_earns_the_most_partial_credit(rule):
    records = ['{"a": 1, "b": 2}', '{"a": 1, "b": 2}', '{"a": 3, "b": 2}']
    [voted] = vote([records], rule=rule, extractor="json", verifier=lambda solution_str: "3" in solution_str)
    assert 0 < voted.rewards[0] == voted.rewards[1] < voted.rewards[2] == 1


# ---- Invalid results and failures

INVALID = [
    ([1, 1, 0, float("nan")], "returned nan for completion 3"),
    (np.array([1, np.inf, 0, 0]), "returned inf for completion 1"),
    ([1, "1", 0, 0], "returned '1' for completion 1"),
    ([1.0], "returned 1 values for 4 completions"),
    (np.float32(1), "returned 1.0 for 4 completions"),
    (None, "returned None for 4 completions"),
]


@pytest.mark.parametrize(("result", "message"), INVALID)
def test_invalid_result_names_the_function(result, message):
    def mine(completions):
        return result

    with pytest.raises(VotingError, match=f"The reward function mine {message}"):
        vote([MAJORITY], rewards=[mine])


@pytest.mark.parametrize("no_signal", ["keep", "drop"])
@pytest.mark.parametrize("hook", ["pay", "refine"])
def test_result_of_a_vote_rule_is_checked(monkeypatch, hook, no_signal):
    def rewards(result):
        rule = VoteRule(**{"pay": pay_members, hook: lambda *_: result})
        monkeypatch.setitem(VOTE_RULES, "mine", Entry(rule))
        return vote([MAJORITY], rule="mine", no_signal=no_signal)[0].rewards.tolist()

    assert rewards([1.0, 0.5, 0, 0]) == [1, 0.5, 0, 0]
    for result, message in [*INVALID, ([1, 1, 0, None], "returned None for completion 3")]:
        with pytest.raises(VotingError, match=f"The vote rule mine {message}"):
            rewards(result)


@pytest.mark.slow
def test_exception_names_the_function_and_the_line():
    with pytest.raises(
        VotingError, match=r"compute_score raised KeyError: 'points' \(.*reward_examples.py, line \d+\)"
    ):
        vote([MAJORITY], rewards=[f"{EXAMPLES}:compute_score"])


@pytest.mark.slow
@pytest.mark.parametrize(("name", "message"), [("spin", "did not return within 0.5 s"), ("crash", "crashed")])
def test_function_that_hangs_or_crashes_leaves_no_process(name, message):
    with Voting(VotingSection(rewards=[f"{EXAMPLES}:{name}"], service={"reward_seconds": 0.5})) as voting:
        with pytest.raises(VotingError, match=f"{EXAMPLES}:{name} {message}"):
            voting.vote([MAJORITY])
        pids = voting.pids
    assert pids and left_after(pids) == []


@pytest.mark.slow
def test_timeout_kills_the_processes_that_a_function_started(tmp_path):
    term = {"function": f"{EXAMPLES}:wait_for_child", "options": {"pid_file": str(tmp_path / "pid")}}
    with pytest.raises(VotingError, match="did not return within"):
        vote([MAJORITY], limits(reward_seconds=2), rewards=[term])
    assert left_after([int((tmp_path / "pid").read_text())]) == []


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda completions: sys.exit(2), "raised SystemExit: 2"),
        (lambda completions: completions[0][0]["content"], "as strings.*`format` to chat"),
        (lambda solution_str: {"reward": 1}, 'under the key "score"'),
    ],
)
def test_common_mistake_is_explained(function, message):
    with pytest.raises(VotingError, match=message):
        vote([MAJORITY], limits(reward_seconds=5), rewards=[function])


def test_callable_that_blocks_times_out():
    release = threading.Event()
    with pytest.raises(VotingError, match="did not return within 0.2 s"):
        vote([MAJORITY], limits(reward_seconds=0.2), rewards=[lambda completions: release.wait(30)])
    release.set()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ask_server", "ask_server_with_label"])
def test_groups_wait_for_a_server_concurrently(name):
    barrier = threading.Barrier(4, timeout=20)  # The server answers only when all four groups have asked.

    def answer(prompt, completions):
        barrier.wait()
        return [1, 2]

    with reward_server(answer) as url:
        voted = vote([UNANIMOUS] * 4, limits(), rewards=[{"function": f"{EXAMPLES}:{name}", "options": {"url": url}}])
    assert [group.rewards.tolist() for group in voted] == [[1, 2]] * 4


def test_failed_call_is_retried(monkeypatch):
    monkeypatch.setattr(reward_functions, "RETRY_SECONDS", 0.0)
    replies = [None, None, [1, 2], None, None]
    with reward_server(lambda *_: replies.pop(0)) as url:
        terms = [{"function": reward_examples.ask_server, "options": {"url": url}}]
        assert vote([UNANIMOUS], limits(reward_retries=2), rewards=terms)[0].rewards.tolist() == [1, 2]
        with pytest.raises(VotingError, match="ask_server raised HTTPError.*attempt 2 of 2"):
            vote([UNANIMOUS], limits(reward_retries=1), rewards=terms)


# ---- Configurations


def test_function_of_an_untrusted_run_is_not_imported(tmp_path, monkeypatch):
    monkeypatch.setenv(trust.TRUSTED, "")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(trust, "_unapproved", {})
    config = run_config(voting={"rewards": [f"{EXAMPLES}:length"]})
    for name in ("run.json", "config.yaml"):
        (tmp_path / name).touch()
    with pytest.raises(ConfigError, match=f"calls the function {EXAMPLES}:length"):
        trust.ask(config, tmp_path / "config.yaml", (), is_used=True)
    trust.ask(config, tmp_path / "config.yaml", (), is_used=False)
    with pytest.raises(DataError, match="untrusted run"):
        Voting(config.voting)
    trust.agree(trust.needs(config))
    Voting(config.voting).close()


def test_similarity_function_and_embedding_model_of_an_untrusted_run_need_approval(tmp_path, monkeypatch):
    monkeypatch.setenv(trust.TRUSTED, "")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(trust, "_unapproved", {})

    def consensus(**options):
        return run_config(voting={"extractor": "text", "rule": {"name": "consensus", "options": options}})

    for name in ("run.json", "config.yaml"):
        (tmp_path / name).touch()
    config = consensus(similarity="operator:eq")
    with pytest.raises(ConfigError, match="calls the function operator:eq"):
        trust.ask(config, tmp_path / "config.yaml", (), is_used=True)
    trust.ask(config, tmp_path / "config.yaml", (), is_used=False)
    with pytest.raises(DataError, match="untrusted run"):
        vote([["a cat", "a dog"]], extractor="text", rule="consensus", similarity="operator:eq")
    assert ("The function operator:eq", "operator.py") in _input_paths(config, tmp_path)
    assert "someone/encoder" in [need.subject for need in trust.needs(consensus(model="someone/encoder"))]


def test_submission_checks_that_the_module_is_uploaded(tmp_path):
    config = run_config(voting={"verifier": "my.checks:solves"})
    assert ("The function my.checks:solves", "my/checks.py") in _input_paths(config, tmp_path)


def test_resume_may_change_the_timeout_but_not_a_weight():
    def config(weight, seconds):
        return run_config(
            voting={"rewards": [{"function": "a:b", "weight": weight}], "service": {"reward_seconds": seconds}}
        )

    assert identity_differences(config(1, 5), config(2, 9)) == ["voting.rewards.0.weight"]
    with pytest.raises(ValueError, match=re.escape("reward_seconds 500 must be below deadlines.vote_seconds")):
        config(1, 500)
