"""Tests that amounts are read, compared and graded by their whole value. The cases are model-labelled."""

from __future__ import annotations

import pytest

from quorum.configs.schema import Plugin, VotingSection
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.types import RevealedLabel
from quorum.voting.api import vote
from quorum.voting.extract import make_extractor
from quorum.voting.extractors.auto import extract_auto
from quorum.voting.grading import GroundTruth
from quorum.voting.tally import Jury

VALUE = VotingSection(equivalence=Plugin(name="value"))
READINGS = {
    "Die Antwort ist 2 Millionen.": "2000000",
    "Die Antwort ist -2,5 Milliarden Euro.": "-2500000000",
    "Das sind **2** Millionen.": "2000000",
    "Es kostet 3 Mio. Euro.": "3000000",
    "Ответ: 5 тысяч рублей.": "5000",
    "Ответ: 2 млн 300 тысяч 500 рублей.": "2300500",
    "La respuesta es 70 mil dólares.": "70000",
    "La respuesta es 2 mil millones.": "2000000000",
    "La respuesta es 1.500 millones.": "1.500 millones",
    "정답은 5만 7500원입니다.": "57500",
    "정답은 1억 2천만 원입니다.": "120000000",
    "정답은 5조각입니다.": "5",
    "答えは5万7500円です。": "57500",
    "答案是5千米。": "5",
    "Cevap: 70 bin lira": "70000",
    "Cevap: 2 milyondur.": "2 milyondur",
    "Jibu ni milioni 2.": "2000000",
    "उत्तर है 2 लाख रुपये": "200000",
    "คำตอบคือ 2 ล้านบาท": "2000000",
    "She needs 5 bin bags.": "5",
    "Die Antwort ist 1 Billion.": "1000000000000",
    "Antwort: 2,5 Billion Euro": "2500000000000",
    "La réponse est 2 billions.": "2000000000000",
    "It is 2 billions.": "2000000000",
    "Answer: $1 Billion": "1000000000",
    "It takes 5 min.": "5",
    "Revenue reached 45 mn.": "45000000",
    "Le prix est $45 mn.": "45000000",
    "The area is 2mn.": "2mn",
    "Her ay 5 bin lira öder.": "5000",
    "Das macht 2 Billion.": "2000000000000",
    r"Donc la réponse est \boxed{2mn}.": "2mn",
    "It costs $2B.": "2B",
}
# Each text has its reading, and the one that a stored run of 0.7 keeps.
CORRECTED = {
    **dict.fromkeys(("La réponse est 45 mn.", "Réponse : 45 mn", "Elle met **45** mn."), "45"),
    **dict.fromkeys(("He needs 5 bin bags.", "Answer: 5 bin liners", "Tom has **5** bin bags."), "5"),
    **dict.fromkeys(("The answer is 2mn.", "So the product is $2mn$."), "2mn"),
    **dict.fromkeys(
        ("As of 5 pm IST, total revenue is 2 billion.", "Total (IST): 2 billion", "Mr. Das earns 2 billion."),
        "2000000000",
    ),
    **dict.fromkeys(("The answer is 5 below zero.", "It is 5 degrees below zero."), "-5"),
    "He has 3 Ming vases.": "3",
    "The force is 5 mN.": "5",
}
EQUAL = [
    ("2", "002"),
    *(("18", one) for one in (r"18\text{ apples}", r"18\text{元}", "18 Äpfel", "18 m", "18 km/h", "₹18", "18°")),
    *(("2.5", one) for one in ("2,5", "2{,}5", r"2{,}5\,\mathrm{m}", "2,50 €", r"2.5\text{ cm}^2")),
    *(("70000", one) for one in ("7万", r"7\text{万ドル}", "70 mil", "70.000,00", "70'000", r"\$70\text{ thousand}")),
    *(("3 Stunden", "180 minutes"), ("18 €", "18 Euro"), ("1/2 cup", "0.5"), ("2 hours 10 minutes", "130 min")),
    *(("2,5", r"\frac{5}{2}"), ("12,5 %", r"12.5\%"), (r"\frac{1}{2}\text{ m}", "50 cm")),
]
DIFFERENT = [
    *(("2", one) for one in ("2 Millionen", "2 milyondur", "2 or more", "2以上", "2 ab", "2 thirds", "2B")),
    ("2", "2x"),
    *(("3 cats", "3 dogs"), ("3 кошки", "3 собаки"), ("5 Stunden", "5 Tage"), ("12 cm", "12 m"), ("5 mW", "5 MW")),
    *(
        ("1,2", "2,1"),
        ("2, 5", "2.5"),
        ("1.500", "1500"),
        ("3 AM", "3 PM"),
        ("18元", "18円"),
        ("5 km east", "5 km west"),
    ),
]


def agreeing(pairs, section):
    groups = vote([[rf"\boxed{{{answer}}}" for answer in pair] for pair in pairs], section)
    return [pair for pair, group in zip(pairs, groups, strict=True) if group.agreement == 1]


def test_whole_amount_is_extracted():
    assert {text: extract_auto(text) for text in READINGS} == READINGS


def test_scale_words_are_told_from_their_other_meanings():
    assert {text: extract_auto(text) for text in CORRECTED} == CORRECTED


def test_lookalike_amounts_stay_apart():
    different = [("£1", "16 oz"), ("£1", "1 lb"), ("2mn", "2000000"), ("5 bin bags", "5000"), ("5 mN", "5000000")]
    different += [("5", "5 below zero"), ("5", "5 Grad unter Null"), ("5", "5 over six")]
    equal = [("£1", "1 pound"), ("1 pound", "16 oz"), ("5", "5 above zero"), ("3bn", "3000000000")]
    equal += [(r"\$2mn", "2000000"), ("2.5mn", "2500000"), ("70 bin lira", "70000")]
    products = [("2mn", "2nm"), ("3bn", "3nb")]
    symbolic = VotingSection(equivalence=Plugin(name="math_verify"))
    assert agreeing(different + equal + products, symbolic) == equal + products
    assert agreeing(different + equal, VALUE) == equal
    extract = make_extractor(Plugin(name="auto"))
    pairs = [*different[1:2], *different[5:], ("2000000", "2mn"), ("5 below zero", "5")]
    assert GroundTruth("5 below zero", extract).matches("-5")
    assert not any(GroundTruth(truth, extract).matches(answer) for truth, answer in pairs)


@pytest.mark.slow
def test_pound_does_not_join_sterling_and_ounces():
    [group] = vote([[rf"\boxed{{{answer}}}" for answer in ("£1", "1 pound", "16 oz")]], VALUE)
    assert group.tally.cluster[0] != group.tally.cluster[2]


def test_value_joins_only_equal_amounts():
    assert set(agreeing(EQUAL + DIFFERENT, VALUE)) == set(EQUAL)


@pytest.mark.slow
def test_local_notation_is_graded_by_each_reading():
    right = [("70000", "70.000"), ("2.5", "2,5"), ("70000", "7万"), ("1.125", "1,125"), ("2 Millionen", "2000000")]
    wrong = [("70", "70,000"), ("12.500", "12500"), ("25", "2,5"), ("2", r"2\text{ Millionen}"), ("500", "0.500")]
    with Grader(VotingSection()) as grader:
        assert [pair for pair in right + wrong if grader.grade(pair[0], pair[1:]) == [True]] == right


@pytest.mark.slow
def test_label_rewards_a_local_notation_but_not_its_other_reading():
    jury = Jury("ground_truth", revealed=(RevealedLabel(prompt_id="0", answer="2500", provenance="ground_truth"),))
    [group] = vote([["2.500", "2.5", "2500"]], VALUE, labels="ground_truth", juries=[jury])
    assert group.rewards.tolist() == [1, 0, 1]
