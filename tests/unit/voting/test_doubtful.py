"""Tests that misextracted winning answers are detected without ground truth."""

from __future__ import annotations

import re

import pytest

from quorum.configs.schema import Plugin
from quorum.orchestration.monitoring.alarms import Alarms, alarm_limits
from quorum.orchestration.monitoring.vote_metrics import vote_metrics
from quorum.voting import vote
from quorum.voting.api import default_section
from quorum.voting.extract import EXTRACTORS, ExtractorEntry

FENCES = [f"The answer is:\n```\n{number}\n```" for number in (24, 24, 24, 25, 26, 27, 28, 29)]
FRACTIONS = [rf"Therefore the probability is $\frac{{{above}}}{{5}}$." for above in (3, 3, 3, 2, 2, 4, 1, 1)]


def alarms_of(group: list[str], extractor: str) -> list[str]:
    votes = vote([group, group[::-1]], extractor=Plugin(name=extractor), tie="first")
    values = vote_metrics([made.tally for made in votes], [made.resolution for made in votes], [])
    return Alarms(alarm_limits(default_section().alarms)).check({"vote/doubtful_share": values["vote/doubtful_share"]})


@pytest.mark.parametrize(("group", "pattern"), [(FENCES, r"is:\s*(\S+)"), (FRACTIONS, r"(\d+)\D*$")])
def test_misextracted_winner_raises_an_alarm(group: list[str], pattern: str, monkeypatch) -> None:
    careless = ExtractorEntry(lambda text, _: re.findall(pattern, text)[0], is_linear=True)
    monkeypatch.setitem(EXTRACTORS, "careless", careless)
    [said] = alarms_of(group, "careless")
    assert "vote/doubtful_share is 100.0%" in said


@pytest.mark.parametrize("extractor", ["final_answer", "last_number", "chain"])
@pytest.mark.parametrize("group", [FENCES, FRACTIONS], ids=["fences", "fractions"])
def test_built_in_extractors_find_the_answer_and_raise_no_alarm(group: list[str], extractor: str) -> None:
    [made] = vote([group], extractor=Plugin(name=extractor))
    assert made.pseudo_label in (None, "24", r"\frac{3}{5}")
    assert sum(made.rewards) <= 3 and alarms_of(group, extractor) == []
