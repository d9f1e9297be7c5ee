"""Tests `vote` and `Voting`: their results, their use inside an event loop and the cleanup of workers."""

from __future__ import annotations

import asyncio
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorum import voting
from quorum.configs.schema import Plugin, VotingSection
from quorum.errors import ConfigError, VotingError
from quorum.registry import Entry
from quorum.types import EndState, Outcome
from quorum.utils.coroutines import map_concurrently, run_in_thread
from quorum.voting import EQUIVALENCES, VOTE_RULES, Jury, VoteRule, Voting, as_groups, pairwise, variant, vote
from quorum.voting.rules import pay_members
from quorum.voting.workers import pool as warm
from quorum.voting.workers.pool import end_all
from tests.support.builders import make_completion, make_group
from tests.support.same_value import same_value
from tests.support.worker_processes import left_after, servers

ROOT = Path(__file__).parents[3]
SEVENS = [r"so \boxed{7}", r"\boxed{7.}", r"\boxed{3}", "no idea"]
HALVES = [r"\boxed{1/2}", r"\boxed{0.5}", r"\boxed{2}"]
MATH = VotingSection(equivalence=Plugin(name="math_verify"))
VALUES = VotingSection(equivalence=Plugin(name="same_value"))
HEAVY = ("ray", "vllm", "torch", "deepspeed", "transformers", "pyarrow", "datasets", "math_verify", "sympy")


@pytest.fixture(autouse=True)
def _same_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(EQUIVALENCES, "same_value", pairwise(same_value))  # type: ignore[arg-type]


@pytest.fixture
def threads() -> Iterator[None]:
    yield
    for thread in threading.enumerate():
        if thread.name == "voting":
            thread.join(timeout=2)
            assert not thread.is_alive()


def test_vote_on_texts_gives_expected_label_and_rewards() -> None:
    [made] = vote([SEVENS])
    assert made.answers == ("7", "7", "3", None)
    assert made.outcomes == (*[Outcome.ANSWERED] * 3, Outcome.UNPARSED)
    assert made.clusters == (0, 0, 1, -1)
    assert (made.pseudo_label, made.agreement, made.margin, made.end_state) == ("7", 0.5, 0.25, None)
    assert made.rewards.tolist() == [1, 1, 0, 0]
    assert made.trained.all()
    assert "pseudo_label='7'" in repr(made) and "agreement=0.5" in repr(made)


def test_groups_keep_their_order_and_are_numbered_by_position() -> None:
    texts = [[rf"\boxed{{{number}}}"] * 2 for number in range(300)]
    made = vote(texts)
    assert [one.group_id for one in made] == list(range(300))
    assert [one.pseudo_label for one in made] == [str(number) for number in range(300)]
    assert vote([]) == []


def test_options_go_to_the_rule_to_the_election_and_to_the_batch() -> None:
    [soft] = vote([SEVENS], rule="soft", denominator="all")
    assert soft.rewards.tolist() == [0.5, 0.5, 0.25, 0]
    [strict] = vote([SEVENS], min_agreement=0.6)
    assert (strict.pseudo_label, strict.end_state, strict.agreement) == (None, EndState.BELOW_THRESHOLD, 0.5)
    assert strict.rewards.tolist() == [0, 0, 0, 0] and not strict.trained.any() and strict.scored is None
    kept, dropped = vote([[r"\boxed{1}"] * 3, SEVENS], keep_fraction=0.5)
    assert (kept.end_state, dropped.end_state) == (None, EndState.KEEP_FRACTION)
    assert dropped.pseudo_label == "7" and dropped.rewards.tolist() == [0, 0, 0, 0]


def test_keyword_arguments_override_the_section() -> None:
    section = VotingSection.model_validate({"extractor": "last_number", "elect": {"tie": "first"}})
    tied = ["I say 7", "I say 3"]
    assert vote([tied], section)[0].pseudo_label == "7"
    assert vote([tied], section, tie="nobody")[0].end_state is EndState.NO_LABEL
    assert vote([tied], section, extractor="boxed")[0].answers == (None, None)


def test_rollout_groups_use_truncation_and_token_weights() -> None:
    completions = [
        make_completion(0, [1] * 8, text=r"\boxed{7}", logprobs=[-3.0] * 8),
        make_completion(1, [1] * 2, text=r"\boxed{3}", logprobs=[-0.1] * 2),
        make_completion(2, [1], text=r"\boxed{7}", finish_reason="length"),
    ]
    group = make_group(completions, group_id=41)
    [made] = vote([group], rule="majority", weight="mean_logprob")
    assert (made.group_id, made.pseudo_label, made.outcomes[2]) == (41, "3", Outcome.TRUNCATED)
    assert vote([group], truncated="vote")[0].pseudo_label == "7"
    with pytest.raises(ConfigError, match="needs token data"):
        vote([SEVENS], weight="inverse_length")


def test_external_votes_are_pooled_with_the_group() -> None:
    [teacher] = as_groups([[r"\boxed{3}"] * 5])
    [made] = vote([SEVENS], labels="pooled_teacher", juries=[Jury("teacher", (teacher,))])
    assert (made.pseudo_label, made.resolution.provenance) == ("3", "teacher")
    assert made.rewards.tolist() == [0, 0, 1, 0]


@pytest.mark.slow
def test_vote_reuses_worker_processes_across_calls(threads: None) -> None:
    end_all()
    before = servers()
    halves, sevens = vote([HALVES, SEVENS], equivalence="math_verify")
    assert (halves.pseudo_label, halves.clusters, halves.agreement) == ("0.5", (0, 0, 1), pytest.approx(2 / 3))
    assert sevens.pseudo_label == "7"
    kept = servers() - before
    assert len(kept) == 1
    assert vote([HALVES], equivalence="math_verify")[0].pseudo_label == "0.5"
    assert servers() - before == kept
    end_all()
    assert left_after([*kept]) == []


@pytest.mark.slow
def test_kept_workers_stop_when_idle_or_when_their_owner_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    end_all()
    monkeypatch.setattr(warm, "IDLE_SECONDS", 0.5)
    before = servers()
    vote([HALVES], equivalence="math_verify")
    kept = servers() - before
    assert kept and left_after([*kept]) == []
    code = (
        "import os, signal; from quorum import vote; from tests.support.worker_processes import servers\n"
        "vote([['\\\\boxed{1/2}', '\\\\boxed{0.5}']], equivalence='math_verify')\n"
        "print(*servers(), flush=True); os.kill(os.getpid(), signal.SIGKILL)"
    )
    killed = subprocess.run([sys.executable, "-c", code], cwd=ROOT, timeout=120, capture_output=True, text=True)
    assert killed.returncode == -signal.SIGKILL
    theirs = [int(pid) for pid in killed.stdout.split()]
    assert theirs and left_after(theirs) == []


def test_voting_works_inside_a_running_event_loop(threads: None) -> None:
    async def cell() -> list[str | None]:
        with Voting(VALUES) as mine:
            return [made.pseudo_label for made in mine.vote([HALVES])]

    assert asyncio.run(cell()) == ["0.5"]


def test_worker_processes_are_kept_between_calls_and_started_again_after_a_close() -> None:
    with Voting(VALUES) as mine:
        assert mine.pids == []
        first = mine.vote([HALVES])
        pids = mine.pids
        assert pids and mine.vote([HALVES])[0].resolution == first[0].resolution
        assert mine.pids == pids
        mine.close()
        assert mine.pids == left_after(pids) == []
        mine.close()
        assert mine.vote([HALVES])[0].resolution == first[0].resolution
        again = mine.pids
    assert left_after(again) == []


@pytest.mark.slow
def test_tallies_can_be_reused_with_other_rules() -> None:
    before = servers()
    with Voting(variant(VotingSection(), options={"equivalence": "exact"})) as mine:
        tallies = mine.tally([HALVES, SEVENS])
        soft = mine.decide([HALVES, SEVENS], tallies, variant(mine.section, "soft"))
        judged = mine.decide([HALVES, SEVENS], tallies, variant(mine.section, "ttrl_compat", {"tie": "first"}))
        assert mine.pids
        with pytest.raises(ValueError, match="a different equivalence"):
            mine.decide([HALVES, SEVENS], tallies, variant(mine.section, options={"equivalence": "raw"}))
    assert [one.pseudo_label for one in soft] == [None, "7"]
    assert soft[0].rewards.tolist() == pytest.approx([1 / 3] * 3)
    assert judged[0].pseudo_label == "1/2"
    assert judged[0].rewards.tolist() == [1, 1, 0]
    assert servers() == before


def test_pairs_are_compared_by_the_equivalence() -> None:
    with Voting(MATH) as mine:
        pairs = [("1/2", "0.5"), ("0.5", "1/2"), ("$7$", "7"), ("1", "2"), ("", ""), ("", "7")]
        assert mine.same(pairs) == [True, True, True, False, False, False]
        assert (mine.key(" $7$ "), mine.key("")) == ("7", None)


def test_ctrl_c_stops_voting_and_its_workers(threads: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(EQUIVALENCES, "hostile", pairwise(re.findall))  # type: ignore[arg-type]
    section = VotingSection.model_validate({"equivalence": "hostile", "service": {"cpu_seconds": 60}})
    main = threading.main_thread().ident
    assert main is not None
    before, started = servers(), time.monotonic()
    timer = threading.Timer(1.0, signal.pthread_kill, (main, signal.SIGINT))
    timer.start()
    try:
        with pytest.raises(KeyboardInterrupt):
            vote([[r"\boxed{(a+)+$}", rf"\boxed{{{'a' * 40}b}}"]], section)
    finally:
        timer.cancel()
    assert time.monotonic() - started < 50, "the call must not wait for the job's 60 s CPU limit"
    assert servers() == before


def test_close_stops_workers_while_a_custom_rule_blocks_the_loop(
    threads: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_blocking = threading.Event()

    def weigh(group: object, options: object) -> tuple[float, ...]:
        if is_blocking.is_set():
            time.sleep(2)
        return ()

    monkeypatch.setitem(VOTE_RULES, "blocking", Entry(VoteRule(pay_members, weigh)))
    mine = Voting(variant(VALUES, "blocking"))
    mine.vote([HALVES])
    pids = mine.pids
    main = threading.main_thread().ident
    assert pids and main is not None
    is_blocking.set()
    timer = threading.Timer(0.3, signal.pthread_kill, (main, signal.SIGINT))
    timer.start()
    try:
        with pytest.raises(KeyboardInterrupt):
            mine.vote([HALVES])
        mine.close(timeout=0.2)
    finally:
        timer.cancel()
    assert left_after(pids) == []


@pytest.mark.parametrize(
    ("groups", "message"),
    [
        (SEVENS, r"Group 0 is a single string.*vote\(\[texts\]\)"),
        (r"\boxed{7}", "Wrap it in a list"),
        (make_group([[1]]), "Wrap it in a list"),
        ([SEVENS, ["a", 7]], "Completion 1 of group 1 must be a string, got int"),
    ],
)
def test_malformed_groups_are_rejected_with_a_clear_message(groups: object, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        vote(groups)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"extractor": "boxd"}, "did you mean 'boxed'"),
        ({"equivalence": "exakt"}, "did you mean 'exact'"),
        ({"plugins": ["no_such_module"]}, "no_such_module"),
    ],
)
def test_unknown_plugin_names_are_rejected(options: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        vote([SEVENS], **options)  # type: ignore[arg-type]


def test_run_aside_times_out_only_without_progress(threads: None) -> None:
    done = 0

    async def step(_: int) -> None:
        nonlocal done
        await asyncio.sleep(0.15)
        done += 1

    with pytest.raises(VotingError, match="no progress in 0.1 s"):
        run_in_thread(asyncio.sleep(30), 0.1)
    run_in_thread(map_concurrently([0] * 6, step, 1), 0.3, lambda: done)
    assert done == 6


def test_importing_voting_loads_no_heavy_libraries() -> None:
    code = f"""
import sys
import quorum.voting.workers.pool
assert "quorum.voting.api" not in sys.modules and "pydantic" not in sys.modules and "numpy" not in sys.modules
from quorum.voting import vote
[made] = vote([["{chr(92)}{chr(92)}boxed{{7}}"] * 2])
assert made.pseudo_label == "7"
print([name for name in {HEAVY!r} if name in sys.modules])
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, cwd=ROOT)
    assert (done.returncode, done.stdout.strip()) == (0, "[]"), done.stderr


def test_every_exported_name_is_listed_and_an_unknown_one_is_an_attribute_error() -> None:
    assert set(voting.__all__) <= set(dir(voting))
    assert all(getattr(voting, name) is not None for name in voting.__all__)
    with pytest.raises(AttributeError, match="no attribute 'votes'"):
        voting.votes  # noqa: B018


def test_options_that_need_learner_data_are_rejected_for_text_groups() -> None:
    groups = [[r"\boxed{7}", r"\boxed{7}", r"\boxed{3}"]]
    with pytest.raises(ConfigError, match="tau_low=0"):
        vote(groups, rule="scrl")
    [voted] = vote(groups, rule="scrl", tau_low=0)
    assert voted.rewards.tolist() == [1.0, 1.0, 0.0]
    with pytest.raises(ConfigError, match="entropy_iqr=null"):
        vote(groups, entropy_iqr=0.75)
    with pytest.raises(ConfigError, match="unit=characters"):
        vote(groups, rule="novelty", unit="tokens")
    [voted] = vote(groups, rule="novelty")
    assert voted.rewards.tolist() == [0.75, 0.75, -0.75]
