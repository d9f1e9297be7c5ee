"""The contract that every registered label source must satisfy."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorum.configs.schema import Plugin
from quorum.types import EndState, Resolution
from quorum.voting.sources import LABEL_SOURCES, LabelSource, make_source
from tests.support.votes import decide, tally_of

NEEDED_OPTIONS: dict[str, dict[str, Any]] = {"table": {"path": "labels.parquet"}}
"""Values for required options that have no default."""
FEW = settings(max_examples=25)
"""Few examples are used because there are many sources. The unit tests cover each source in more depth."""
ANSWERS = st.lists(st.sampled_from(["7", "8", "9", None]), min_size=1, max_size=8)
JURIES = st.lists(st.sampled_from(["7", "8", "11", None]), min_size=1, max_size=6)
TIES = st.sampled_from(["nobody", "first", "seeded"])


def _plugin(name: str) -> Plugin:
    return Plugin(name=name, options=NEEDED_OPTIONS.get(name, {}))


def _source(name: str) -> LabelSource:
    return make_source(_plugin(name))[0]


def _decide(name: str, own: list[Any], jury: list[Any], provenance: str = "jury", **fields: Any) -> Resolution:
    return decide(tally_of(own, jury=jury, provenance=provenance, group_id=2), labels=_plugin(name), **fields)


@pytest.mark.parametrize("name", sorted(LABEL_SOURCES))
def test_external_votes_are_eligible_exactly_when_supplied(name: str) -> None:
    source = LABEL_SOURCES[name].target
    assert (source.electorate == "own") == (source.supply == "none")
    if source.needs_jury:
        assert source.electorate in ("jury", "backed")


@pytest.mark.parametrize("name", sorted(LABEL_SOURCES))
@FEW
@given(own=ANSWERS, jury=JURIES, tie=TIES)
def test_label_is_the_most_common_answer_of_the_eligible_voters(
    name: str, own: list[Any], jury: list[Any], tie: str
) -> None:
    backed = [answer if jury.count(answer) >= _source(name).min_backing else None for answer in own]
    voters = {"own": own, "jury": jury, "pooled": own + jury, "backed": backed}[_source(name).electorate]
    decided = _decide(name, own, jury, elect={"tie": tie})
    numbers = {answer: voters.count(answer) for answer in voters if answer is not None}
    leaders = [answer for answer, number in numbers.items() if number == max(numbers.values())]
    if len(leaders) == 1 or (leaders and tie != "nobody"):
        assert decided.pseudo_label in leaders
        assert decided.agreement == numbers[decided.pseudo_label] / len(voters)
        assert (decided.is_paid, decided.end_state) == (True, None)
    else:
        assert (decided.pseudo_label, decided.is_paid, decided.end_state) == (None, False, EndState.NO_LABEL)
    if tie == "first" and leaders:
        assert decided.pseudo_label == leaders[0]


@pytest.mark.parametrize("name", sorted(LABEL_SOURCES))
@FEW
@given(own=ANSWERS, jury=JURIES, tie=st.sampled_from(["nobody", "seeded"]), random=st.randoms())
def test_results_ignore_the_order_of_voters(name: str, own: list[Any], jury: list[Any], tie: str, random: Any) -> None:
    one = _decide(name, own, jury, elect={"tie": tie})
    other = _decide(name, random.sample(own, len(own)), random.sample(jury, len(jury)), elect={"tie": tie})
    for field in ("pseudo_label", "agreement", "margin", "provenance", "end_state"):
        assert getattr(one, field) == getattr(other, field)


@pytest.mark.parametrize("name", [name for name in sorted(LABEL_SOURCES) if _source(name).electorate == "jury"])
@FEW
@given(own=ANSWERS, changed=ANSWERS, jury=JURIES, tie=TIES)
def test_group_cannot_change_a_label_decided_by_external_votes(
    name: str, own: list[Any], changed: list[Any], jury: list[Any], tie: str
) -> None:
    one, other = (_decide(name, answers, jury, elect={"tie": tie}) for answers in (own, changed))
    for field in ("pseudo_label", "agreement", "margin", "provenance", "end_state"):
        assert getattr(one, field) == getattr(other, field)
