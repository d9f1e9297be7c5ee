"""Tests `Phases` and `Voter` on one event loop, including custom plug-ins that hang, raise or crash."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Iterator
from typing import Any

import pytest

from quorum.errors import ConfigError
from quorum.types import Outcome, RevealedLabel, RolloutGroup, Tally
from quorum.voting.equivalence import EQUIVALENCES
from quorum.voting.extract import EXTRACTORS
from quorum.voting.phases import Phases
from quorum.voting.resolve import resolve
from quorum.voting.service import Voter
from tests.support.builders import make_group
from tests.support.votes import boxed_group, section_of
from tests.support.worker_processes import is_running, left_after

HANGING = r"\int \frac{1}{x^5+x+1} dx"
"""An expression whose evaluation never finishes."""
ANSWERED, UNPARSED, TIMED_OUT, ERROR = Outcome.ANSWERED, Outcome.UNPARSED, Outcome.TIMED_OUT, Outcome.ERROR


class Voted:
    """A context manager that owns a `Phases` object and its event loop."""

    def __init__(self, plugins: tuple[str, ...] = (), **fields: Any) -> None:
        self.loop = asyncio.new_event_loop()
        self.phases = Phases(section_of(**fields), plugins)

    def tally(self, *args: Any) -> Tally:
        return self.loop.run_until_complete(self.phases.tally(*args))

    def tally_at_once(self, groups: list[RolloutGroup]) -> list[Tally]:
        async def all_of_them() -> list[Tally]:
            return list(await asyncio.gather(*(self.phases.tally(group) for group in groups)))

        return self.loop.run_until_complete(all_of_them())

    def __enter__(self) -> Voted:
        return self

    def __exit__(self, *error: object) -> None:
        self.phases.stop()
        self.loop.close()


def _group(*texts: str, group_id: int = 0) -> RolloutGroup:
    return make_group([[1]] * len(texts), texts=texts, group_id=group_id)


def test_a_prompt_may_name_its_own_extractor() -> None:
    with Voted(equivalence="exact") as plain:
        group = _group("it is 7", r"\boxed{8}")
        assert plain.tally(group).answers == ("7", "8")
        assert plain.tally(group, "boxed").answers == (None, "8")
        with pytest.raises(ConfigError, match="last_number"):
            plain.tally(group, "last_numbr")
        plain.phases.start()
        assert plain.phases.pool.pids == []


def test_the_configured_extractor_keeps_its_options_when_a_prompt_names_it() -> None:
    with Voted(extractor={"name": "reasoning_gym", "options": {"fallback": "last_number"}}) as made:
        assert made.tally(_group("it is 7"), "reasoning_gym").answers == ("7",)


@pytest.mark.slow
def test_a_group_that_hangs_does_not_delay_the_others() -> None:
    groups = [boxed_group([f"{i}/7", rf"\frac{{{2 * i}}}{{14}}", "x+1"], group_id=i) for i in range(2, 22)]
    groups[9] = boxed_group(["7", HANGING, "7", "3"], group_id=11)
    finished: dict[int, float] = {}
    with Voted(equivalence="math_verify", service={"cpu_seconds": 0.6}) as math:
        math.phases.start()

        async def one(group: Any) -> Tally:
            made = await math.phases.tally(group)
            finished[group.group_id] = time.monotonic()
            return made

        async def tally_all() -> list[Tally]:
            return list(await asyncio.gather(*map(one, groups)))

        tallies = math.loop.run_until_complete(tally_all())
    in_time = [group_id for group_id, at in finished.items() if finished[11] - at > 0.2]
    assert len(in_time) >= 15, "a busy machine may move a few other groups to the slow lane"
    assert {made.sizes for made in tallies if made.group_id != 11} == {(2, 1)}
    assert tallies[9].outcomes == (ANSWERED, TIMED_OUT, ANSWERED, ANSWERED)


@pytest.mark.slow
def test_hanging_groups_do_not_change_the_result_of_a_slow_valid_answer() -> None:
    extractor = {"name": "regex", "options": {"pattern": "(a+)+$", "group": 0}}
    slow = _group("a" * 20 + "b", "aa")
    hanging = [_group("a" * (40 + i) + "b", group_id=i) for i in range(1, 6)]
    with Voted(extractor=extractor, service={"cpu_seconds": 1.0, "group_seconds": 2.5}) as made:
        alone = made.tally(slow)
        *others, in_company = made.tally_at_once([*hanging, slow])
    assert alone.outcomes == in_company.outcomes == (UNPARSED, ANSWERED)
    assert {tally.outcomes for tally in others} == {(TIMED_OUT,)}


# ---- The voting replica, without Ray


def test_a_voter_tallies_and_rewards_without_ray_and_without_processes() -> None:
    section = section_of(equivalence="exact")
    voter = Voter(section)
    group = _group(r"\boxed{7}", "It is 7.", "8")
    made = asyncio.run(voter.tally_group(group))
    [receipt] = asyncio.run(voter.reward_groups([made], resolve([made], section), group))
    assert (receipt.rewards, receipt.reward_sum) == ((1, 1, 0), 2)
    assert asyncio.run(voter.ping()) == {"pids": [os.getpid()], "num_settled": 0}


@pytest.mark.slow
def test_voter_starts_and_stops_its_workers() -> None:
    voter = Voter(section_of(equivalence="math_verify"))
    _, *pids = asyncio.run(voter.ping())["pids"]
    assert len(pids) == 2 and all(map(is_running, pids))
    voter.stop()
    assert left_after(pids, 3) == []


def test_external_votes_can_be_groups_or_given_labels() -> None:
    voter = Voter(section_of(labels="ground_truth"))
    label = RevealedLabel(prompt_id="p", answer="3", provenance="ground_truth")
    group = boxed_group(["7", "3"])
    revealed = asyncio.run(voter.tally_group(group, None, None, "ground_truth", (label,)))
    assert (revealed.jury, revealed.jury_provenance) == ((1,), "ground_truth")
    taught = asyncio.run(
        voter.tally_group(group, None, None, "teacher", (), boxed_group(["3", "9"], 1), boxed_group([None], 2))
    )
    assert (taught.jury, taught.jury_provenance) == ((1, 2, -1), "teacher")
    assert asyncio.run(voter.tally_group(group)).jury == ()


# ---- Custom plug-ins

MODULE = """
import os, time
from typing import Literal
from quorum.registry import Entry, Options
from quorum.voting.equivalence import EQUIVALENCES, pairwise
from quorum.voting.extract import EXTRACTORS


class Sign(Options):
    sign: Literal["=", "#"] = "="


def read(text, options):
    misbehave(text)
    if "number" in text:
        return 7
    return text.rpartition(options.sign)[2].strip() or None


def same(first, second):
    misbehave(first)
    if (first, second) == ("less", "more"):
        return True
    return first.lower() == second.lower()


def misbehave(text):
    while "hang" in text:
        pass
    if "sleep" in text:
        time.sleep(60)
    if "raise" in text:
        raise RuntimeError("as asked")
    if "exit" in text:
        os._exit(3)
    if "fill" in text:
        "x" * (1 << 40)


EXTRACTORS["users_reader"] = Entry(read, Sign)
EQUIVALENCES["users_sameness"] = pairwise(same)
"""
USERS = ("users_voting_plugins",)
QUICK = {"cpu_seconds": 0.1}


@pytest.fixture(scope="module", autouse=True)
def plugins(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder = tmp_path_factory.mktemp("plugins")
    (folder / "users_voting_plugins.py").write_text(MODULE)
    sys.path.insert(0, str(folder))
    yield
    sys.path.remove(str(folder))
    for known, name in ((sys.modules, USERS[0]), (EXTRACTORS, "users_reader"), (EQUIVALENCES, "users_sameness")):
        known.pop(name, None)


@pytest.fixture(scope="module")
def reader(plugins: None) -> Iterator[Voted]:
    with Voted(USERS, extractor="users_reader", service=QUICK) as made:
        yield made


@pytest.fixture(scope="module")
def sameness(plugins: None) -> Iterator[Voted]:
    with Voted(USERS, equivalence="users_sameness", service=QUICK) as made:
        yield made


@pytest.mark.slow
def test_custom_extractor_receives_its_options(reader: Voted) -> None:
    group = _group("x = 7", "no # 8", "=", "y = 7 ")
    assert reader.tally(group).answers == ("7", "no # 8", None, "7")
    assert reader.tally(group, "boxed").answers == (None,) * 4
    with Voted(USERS, extractor={"name": "users_reader", "options": {"sign": "#"}}) as other:
        assert other.tally(group).answers == ("x = 7", "8", "=", "y = 7")
    with pytest.raises(ConfigError, match="sign"):
        Voted(USERS, extractor={"name": "users_reader", "options": {"sign": "!"}})


def test_custom_extractor_failure_affects_only_that_completion(reader: Voted) -> None:
    made = reader.tally(_group("= 7", "hang", "raise", "exit", "number", "=", "fill", "= 7", "= 3"))
    assert made.outcomes == (ANSWERED, TIMED_OUT, ERROR, ERROR, ERROR, UNPARSED, ERROR, ANSWERED, ANSWERED)
    assert made.answers == ("7", *[None] * 6, "7", "3")
    assert made.sizes == (2, 1)


@pytest.mark.slow
def test_group_over_its_time_budget_times_out_while_others_continue() -> None:
    service = {"group_seconds": 2.0, "cpu_seconds": 30.0, "num_workers": 2}
    texts = [("sleep", "= 7"), ("= 7", "hang"), ("= 3", "= 3")]
    with Voted(USERS, extractor="users_reader", service=service) as made:
        made.phases.pool.start()
        started = time.monotonic()
        sleeping, hanging, other = made.tally_at_once([_group(*each, group_id=i) for i, each in enumerate(texts)])
        assert 2.0 <= time.monotonic() - started < 25, "the call must not wait for the job's 30 s CPU limit"
        assert sleeping.outcomes[0] is TIMED_OUT
        assert hanging.outcomes == (ANSWERED, TIMED_OUT)
        assert (other.outcomes, other.sizes) == ((ANSWERED, ANSWERED), (2,))
        assert made.tally(_group("= 3")).answers == ("3",)


def test_custom_equivalence_clusters_on_a_match_in_either_direction(sameness: Voted) -> None:
    answers = ["Paris", "paris", "more", "less", "Rome", " Rome "]
    for order in (answers, answers[::-1]):
        made = sameness.tally(boxed_group(order))
        assert (made.cluster, made.outcomes) == ((0, 0, 1, 1, 2, 2), (ANSWERED,) * 6)


@pytest.mark.slow
def test_answers_that_break_a_custom_equivalence_abstain(sameness: Voted) -> None:
    made = sameness.tally(boxed_group(["7", "hang", "raise", "exit", "fill", "7", "8"]))
    assert made.outcomes == (ANSWERED, TIMED_OUT, ERROR, ERROR, ERROR, ANSWERED, ANSWERED)
    assert made.cluster == (0, -1, -1, -1, -1, 0, 1)
