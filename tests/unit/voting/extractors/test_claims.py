"""Tests that opposite claims never vote together. The cases are model-labelled."""

from __future__ import annotations

import pytest

from quorum.configs.schema import Plugin
from quorum.voting.extract import make_extractor

AUTO = make_extractor(Plugin(name="auto"))
VERDICTS = [
    ("Ja, 91 ist eine Primzahl.", "Nein, 91 ist keine Primzahl."),
    ("Ja, die Zahl 91 ist prim.", "Nein, die Zahl 91 ist nicht prim."),
    ("Oui, 91 est premier.", "Non, 91 n'est pas premier."),
    ("Да, 91 — простое число.", "Нет, 91 не простое число."),
    ("네, 91은 소수입니다.", "아니요, 91은 소수가 아닙니다."),
    ("Sim, 91 é primo.", "Não, 91 não é primo."),
    ("Tak, 91 jest liczbą pierwszą.", "Nie, 91 nie jest liczbą pierwszą."),
    ("Evet, 91 bir asal sayıdır.", "Hayır, 91 asal değildir."),
    ("हाँ, 91 एक अभाज्य संख्या है।", "नहीं, 91 अभाज्य नहीं है।"),
]
CLAIMS = [
    "1900 is %sa leap year.",
    "The year **1900** is %sa leap year.",
    "So $91$ is %sprime.",
    "91 is %sdivisible by 7.",
    "So 3 is %srejected.",
    "So 91 is %scomposed of two primes.",
    "We test the small factors.\n\nTherefore, 91 is %sa prime number.",
]
OPPOSITES = [
    ("Answer: 1900 is a leap year.", "Answer: 1900 is not a leap year.", None, None),
    ("Die Antwort ist 12.", "Die Antwort ist nicht 12.", "12", None),
    ("Antwort: Ja, 91 ist eine Primzahl.", "Antwort: Nein, 91 ist keine Primzahl.", "Ja", "Nein"),
    ("Dana is taller than Lee.", "Dana is not taller than Lee.", "Dana", None),
    ("Tom can buy 5 books.", "Tom cannot buy 5 books.", "5", None),
    ("是的，1900年是闰年。", "不，1900年不是闰年。", None, "不"),
    ("Ja, 91 ist durch 7 teilbar.", "Nein, 91 ist nicht durch 7 teilbar.", None, None),
    ("Oui, 91 est divisible par 7.", "Non, 91 n'est pas divisible par 7.", None, None),
    ("Да, 91 делится на 7.", "Нет, 91 не делится на 7.", None, None),
    ("Ja, 12 Eier reichen.", "Nein, 12 Eier reichen nicht.", None, "Nein"),
    ("Ja, er schafft es in 3 Tagen.", "Nein, er braucht mehr als 3 Tage.", "3", "Nein"),
    ("x = 3 is a solution.", "x = 3 is not a solution.", "3", None),
    ("12 and 18 are coprime.", "12 and 18 are not coprime.", "12, 18", None),
    ("Also ist 91 prim.", "Also ist 91 nicht prim.", "91", None),
    ("7 divides 91.", "7 does not divide 91.", None, None),
    ("91 can be factored.", "91 cannot be factored.", None, None),
    ("91 has other divisors.", "91 has no other divisors.", None, None),
    ("3/4 is larger than 2/3.", "3/4 is not larger than 2/3.", None, None),
    (r"So $\sqrt{2}$ is rational.", r"So $\sqrt{2}$ is not rational.", r"\sqrt{2}", None),
]


@pytest.mark.parametrize("pair", VERDICTS)
def test_verdict_is_the_answer_to_a_claim(pair):
    assert [AUTO(text) for text in pair] == [text.partition(",")[0] for text in pair]


@pytest.mark.parametrize("claim", CLAIMS)
def test_subject_is_no_answer(claim):
    assert [AUTO(claim % word) for word in ("", "not ")] == [None, None]


@pytest.mark.parametrize(("one", "other", "answer", "other_answer"), OPPOSITES)
def test_opposites_differ_or_abstain(one, other, answer, other_answer):
    assert (AUTO(one), AUTO(other)) == (answer, other_answer)
    assert answer is None or answer != other_answer


@pytest.mark.parametrize(
    "text",
    [
        "Ja, das Ergebnis ist 87.",
        "Nein, das Ergebnis ist 87.",
        "Oui, 16 + 71 = 87.",
        "87 ist die Summe.",
        "So 87 is our result.",
        "So $87 is spent.",
        "87 apples are left.",
        "The total is 87 apples. 87 is an odd number.",
        "The sum is 87. 87 is not prime.",
        "90 - 3 = 87. So 87 pupils did not come.",
    ],
)
def test_result_is_still_read(text):
    assert AUTO(text) == "87"


@pytest.mark.parametrize(
    "text",
    [
        *(f"12 eggs are {claim}." for claim in ("enough", "not enough", "too few", "cheaper than a cake")),
        *(f"So, 12 {claim}." for claim in ("is smaller than 15", "seems to be even", "divides all of them")),
        "So, 12 people did not come.",
        "Taip, 12 yra lyginis.",
        "12 huevos son insuficientes.",
        "Answer: 12 is even",
        "Answer: 12 eggs are enough",
    ],
)
def test_number_that_may_be_the_subject_of_a_claim_is_no_answer(text):
    assert AUTO(text) is None


@pytest.mark.parametrize("opening", ["", "So, ", "Therefore ", "Answer: "])
@pytest.mark.parametrize(
    "rest",
    [
        "people attended the party",
        "students are in the class",
        "red cars were sold",
        "of them went home",
        "children came",
    ],
)
def test_count_that_opens_a_sentence_is_read(opening, rest):
    assert AUTO(f"{opening}15 {rest}.") == "15"
