"""Spacing and styling change neither an answer's vote nor its grade, but another digit, sign or variable does."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from quorum.configs.schema import VotingSection
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.voting.api import Voting

pytestmark = pytest.mark.slow

FORMS = [
    "p - q", "A - B i", "A n", "A - x", "n / A", "x < A", "A < x < B", "y = A x - B", "x ^ A - B x", "A x y - B",
    r"\frac{ x - A }{ B }", r"A \sqrt{ x } - B", r"A \pi - B", "( x - A ) ( x + B )", "( A , - B )", "( A , x , B )",
    "[ - A , B )", "( A , B ]", r"( - \infty , A ] \cup [ B , \infty )", r"x \in [ - A , B ]", "A , - B", "A , B",
    "A , B , n", "( A , B ) , ( B , A )", r"\frac{ 1 }{ A } , - B", "x = A , y = - B",
]  # fmt: skip
"""Answers as tokens between spaces. A and B stand for digits."""
SPACES = ("", "", " ", "  ", r"\,", r"\;", r"\ ")
STYLES = ("%s", "%s", "$%s$", r"\mathbf{%s}", r"\displaystyle %s", r"\boldsymbol{%s}", "{%s}")
SIZES = {"(": r"\left(", ")": r"\right)", "[": r"\left[", "]": r"\right]", r"\frac{": r"\dfrac{"}
CHANGES = {"-": "+", "x": "t", "n": "k", "p": "r", **{str(digit): str(digit + 1) for digit in range(2, 9)}}


def restate(tokens: list[str], rng: random.Random) -> str:
    sizes = rng.choice([{}, SIZES])
    text = ""
    for before, token in zip(["", *tokens], tokens, strict=False):
        space = rng.choice(SPACES[:4] if before in ("", "^") or token == "^" else SPACES)
        ends_command = before.startswith("\\") and before[-1].isalpha()
        text += (space or " " * ends_command) + sizes.get(token, token)
    return rng.choice(STYLES) % text.strip()


def change(tokens: list[str], rng: random.Random) -> list[str]:
    place = rng.choice([place for place, token in enumerate(tokens) if token in CHANGES])
    return [*tokens[:place], CHANGES[tokens[place]], *tokens[place + 1 :]]


@pytest.fixture(scope="module")
def voting() -> Iterator[Voting]:
    with Voting() as made:
        yield made


@pytest.fixture(scope="module")
def grader() -> Iterator[Grader]:
    with Grader(VotingSection()) as made:
        yield made


def judge(voting: Voting, grader: Grader, answers: list[str]) -> tuple[list[bool], list[bool]]:
    """Return which boxed answers vote with the first, and which are right if the first is the ground truth."""
    [tally] = voting.tally([[rf"It is \boxed{{{answer}}}." for answer in answers]])
    return [number == tally.cluster[0] >= 0 for number in tally.cluster], grader.grade(answers[0], tally.answers)


@pytest.mark.parametrize("seed", range(4))
def test_only_restatements_share_the_vote_and_the_grade(voting: Voting, grader: Grader, seed: int) -> None:
    rng = random.Random(seed)
    expected = [True] * 5 + [False] * 3
    for form in FORMS:
        digits = {"A": str(rng.randint(2, 4)), "B": str(rng.randint(6, 8))}
        tokens = [digits.get(token, token) for token in form.split()]
        answers = [restate(tokens, rng) for _ in range(5)] + [restate(change(tokens, rng), rng) for _ in range(3)]
        assert judge(voting, grader, answers) == (expected, expected), answers


EQUAL = [
    ("4-x", "-x+4"), ("(1, 2)", "1 < x < 2"), ("n/2", r"\frac{n}{2}"), ("[-2,7]", r"x \in [-2,7]"), ("ln x", r"\ln x"),
    ("B", r"\text{(B)}"), ("Yes", r"\text{Yes}"), (r"\text{east}", r"\text{East}"), ("A, C", "A,C"),
    ("no solution", r"\text{No Solution}"), ("ab", r"a \cdot b"), ("1,2", r"1, \frac{4}{2}"), ("2,5", "2,50"),
    ("x=1, y=2", "y=2, x=1"), ("1 or 2", "2 or 1"), (r"\pm 2", "-2, 2"), ("2024-01-05", r"\text{2024-01-05}"),
    ("12", r"12\,\Omega"), ("12", r"12\,\mu\text{m}"), ("20", r"20 \, \frac{\text{m}}{\text{s}}"), ("12 Ω", "12 ohms"),
    ("12 μm", r"0.012\text{ mm}"), (r"12\ \mathrm{k\Omega}", r"12000\,\Omega"), ("4", r"R = 4\,\Omega"),
    ("9.8 m/s^2", r"9.8\,\dfrac{\mathrm{m}}{\mathrm{s}^{2}}"), ("20 m/s", r"72\,\frac{\text{km}}{\text{h}}"),
    ("1.5 MPa", "1500 kPa"), ("24", r"24 \text{ (total)}"), ("ellipse", r"\text{An ellipse}"),
    ("DNE", "D.N.E."), ("does not exist", r"\text{D.N.E.}"), (r"3\,\mu\text{F}", r"3 \mu F"), ("1011_2", "1011_{2}"),
    ("10-12 hours", "10 - 12 hours"), ("3-2i", "-2i + 3"), ("1-2 x", "-2x+1"),
]  # fmt: skip
DIFFERENT = [
    ("AB", "BA"), ("3 7", "37"), ("1, 2", "2, 1"), (r"\frac{1}{2}, 3", r"3, \frac{1}{2}"), ("cat/dog", "act/god"),
    ("2024-01-05", "2024-05-01"), ("3/4/2020", "6/8/2020"), ("5-Jan-2020", "6-Jan-2021"), ("555-1234", "556-1235"),
    ("B12", "12B"), ("e4", "4e"), ("CO", "Co"), ("2 3/4", "23/4"), ("2", "2 thirds"), ("2", r"2\mu"),
    ("2", "2 n/m"), ("1011_2", "1011"), ("10-12 hours", "8-10 hours"), ("1.5-2.5", "2.5-3.5"), ("2\u20131", "3\u20132"),
    (r"\$5-\$10", r"\$10-\$15"), ("A-B-C", "A-C-B"), ("a b", "b"), ("12", r"12\mu^2"), ("top 3", "pot 3"),
    ("2", r"2\mu m g"), ("20", r"20\frac{m}{s}"), (r"12\,\Omega", r"12\,\text{k}\Omega"), ("12 m", r"12\,\mu\text{m}"),
    (r"5\,\text{m}\Omega", r"5\,\text{M}\Omega"), (r"5\,\mathrm{meV}", r"5\,\mathrm{MeV}"),
    (r"4 \frac{\text{N}}{\text{m}}", r"4 \frac{\text{J}}{\text{m}}"),
]  # fmt: skip


@pytest.mark.parametrize("pair", EQUAL + DIFFERENT)
def test_vote_and_grade_agree(voting: Voting, grader: Grader, pair: tuple[str, str]) -> None:
    expected = [True, pair in EQUAL]
    assert judge(voting, grader, list(pair)) == (expected, expected)


@pytest.mark.parametrize("answers", [("25", r"25\%", "0.25"), ("1, 2", "1,2", "1.2"), ("AB", r"A \cdot B", "BA")])
def test_unequal_answers_do_not_win_through_a_third(voting: Voting, answers: tuple[str, str, str]) -> None:
    first, bridge, last = (rf"\boxed{{{answer}}}" for answer in answers)
    [group] = voting.vote([[first, first, bridge, last]])
    assert group.rewards.tolist() == [1, 1, 1, 0]
