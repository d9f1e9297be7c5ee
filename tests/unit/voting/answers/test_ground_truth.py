"""Tests that the notation of ground truth does not change which answers are right."""

from __future__ import annotations

import pytest

from quorum.configs.schema import Plugin, VotingSection
from quorum.orchestration.monitoring.audit.audit_scores import Grader
from quorum.types import RevealedLabel
from quorum.voting import api
from quorum.voting.answers.ground_truth import matches_ground_truth
from quorum.voting.answers.split_numbers import SplitNumberWarning
from quorum.voting.tally import Jury

TYPED = {
    "43": (
        "43.0",
        "43.00",
        "4.3E+01",
        "4,3E+01",
        "43.",
        "+43",
        "$43",
        "43 €",
        "USD 43",
        "'43",
        '="43"',
        "\u00a043\u200b",
    ),
    "12500": ("12,500", "12\u00a0500", "12\u202f500", "12'500", "$12,500.00", "12.500,00", "1.25e4", "12{,}500"),
    "-7": ("\u22127", "\u20137", "-7.0", "-$7.00", "$\u22127$"),
    "0.3": ("0.30", ".3", "0,3", "0.30000000000000004"),
    "125000": ("₹1,25,000",),
    "50\\%": ("50%", "50.0 %"),
    "x - 1": ("x\u00a0\u2212 1",),
    "43.0": ("43",),
    "007": ("'007", '="007"'),
    "True": ("TRUE", "true"),
    "\\frac{1}{2}": ("1/2", "½"),
}
PAIRS = [(typed, answer) for answer in TYPED for typed in TYPED[answer]]
EQUIVALENCES = ("exact", "numeric", "raw", "math_verify")


@pytest.mark.parametrize("equivalence", EQUIVALENCES)
def test_right_answer_is_graded_right(equivalence: str) -> None:
    with Grader(VotingSection(equivalence=Plugin(name=equivalence))) as grader:
        assert [pair for pair in PAIRS if grader.grade(pair[0], [pair[1], None]) != [True, False]] == []


@pytest.mark.parametrize("equivalence", [*EQUIVALENCES[:-1], pytest.param("math_verify", marks=pytest.mark.slow)])
def test_given_label_rewards_the_right_answer(equivalence: str) -> None:
    groups = [[f"\\boxed{{{answer}}}", "\\boxed{8}", "\\boxed{8}"] for _, answer in PAIRS]
    labels = [RevealedLabel(prompt_id="0", answer=typed, provenance="ground_truth") for typed, _ in PAIRS]
    juries = [Jury("ground_truth", revealed=(label,)) for label in labels]
    voted = api.vote(groups, labels="ground_truth", juries=juries, equivalence=equivalence)
    assert [pair for pair, group in zip(PAIRS, voted, strict=True) if group.rewards.tolist() != [1, 0, 0]] == []


@pytest.mark.parametrize(
    ("reference", "answer"),
    [
        *(("43.0", "430"), ("43.1", "43"), ("\u22127", "7"), ("007", "7"), ("12,500", "12.5"), ("12.500", "12500")),
        *(("50%", "50"), ("$5", "€5"), ("1,2", "1,20"), ("1.2", "1,2"), ("Paris", "paris"), ("", ""), ("$", "€")),
        *(("1/2", "\\frac{2}{4}"), ("1/2", "-\\frac{1}{2}"), ("TRUE", "False"), ("'007", "7")),
        ("12345678901234567", "12345678901234568"),
    ],
)
def test_different_values_do_not_match(reference: str, answer: str) -> None:
    assert not matches_ground_truth(reference, answer)


def test_split_vote_names_the_equivalence_that_joins_it(monkeypatch, caplog) -> None:
    monkeypatch.setattr(api, "_SPLIT_NUMBERS", SplitNumberWarning())
    split = [["\\boxed{243}", "\\boxed{243.0}", "\\boxed{243}"]]
    api.vote([["\\boxed{243}", "\\boxed{0243}", "\\boxed{24.3}"]], equivalence="exact")
    assert api.vote(split, equivalence="numeric")[0].agreement == 1
    assert not caplog.messages
    api.vote(split, equivalence="exact")
    api.vote(split, equivalence="exact")
    [message] = caplog.messages
    assert "'243' and '243.0'" in message
    assert "voting.equivalence=value" in message
