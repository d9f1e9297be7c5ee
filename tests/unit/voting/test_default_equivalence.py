"""Tests how answers are compared if the settings name no equivalence."""

from __future__ import annotations

import pytest

from quorum.configs.schema import VotingSection
from quorum.voting.api import Voting, vote
from quorum.voting.default_equivalence import default_equivalence
from quorum.voting.variants import variant


def boxed(*answers: str) -> list[str]:
    return [rf"\boxed{{{answer}}}" for answer in answers]


@pytest.mark.parametrize(
    ("texts", "rewards"),
    [
        (boxed("1/2", "0.5", r"\frac{1}{2}", "2", "2"), [1, 1, 1, 0, 0]),
        ([f"Answer: {city}" for city in ("Paris", "paris", "Paris", "Lyon", "Lyon")], [1, 1, 1, 0, 0]),
        (boxed("no", "No", "Yes"), [1, 1, 0]),
        (boxed("Co", "Co", "co", "CO"), [1, 1, 0, 0]),
        (["It is 5 degrees below zero.", *boxed("-5", r"5 \text{ below zero}", "5", "5")], [1, 1, 1, 0, 0]),
        (["The area is 2mn.", *boxed("2mn", "2000000")], [1, 1, 0]),
    ],
)
def test_equal_answers_vote_together(texts: list[str], rewards: list[int]) -> None:
    assert vote([texts])[0].rewards.tolist() == rewards


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "value"),
        ({"extractor": "text"}, "exact"),
        ({"labels": "remembered"}, "exact"),
        ({"extractor": "text", "equivalence": "value"}, "value"),
        ({"equivalence": "exact"}, "exact"),
    ],
)
def test_default_depends_on_the_settings_and_replaces_no_name(settings: dict[str, str], expected: str) -> None:
    section = VotingSection.model_validate(settings)
    for made in (Voting(section).section, variant(section, "soft"), variant(VotingSection(), None, settings)):
        assert made.equivalence.name == expected


def test_data_sources_and_early_stopping_decide_in_a_run() -> None:
    assert default_equivalence(VotingSection(), ["text", None]) == "value"
    assert default_equivalence(VotingSection(), ["text"]) == "exact"
    assert default_equivalence(VotingSection(), stop_decided=True) == "exact"


def test_plain_numbers_need_no_workers_and_cluster_as_with_math_verify() -> None:
    halves = ["1/2", "0.5", "0.50", "2/4", r"\frac{1}{2}", r"\dfrac{2}{4}", "-0.5", "-1/2", r"-\frac{1}{2}"]
    others = ["1.500", "1500", "1.5", "3/2", "15", "50", "0", "-0", "0.0", "0/3", "2", "2.0", "4/2", "0.33", "1/3"]
    group = boxed(*halves, *others, "12345678.000004", "12345678")
    with Voting() as voting:
        [tally] = voting.tally([group])
        assert not voting.pids
    assert tally.cluster == vote([group], equivalence="math_verify")[0].clusters
    assert vote([boxed("0.333333", "1/3", "0.33")])[0].clusters == (0, 0, 1)
