"""Tests that the extracted answer does not depend on the style in which a completion presents it.

Each line of tests/data/answer_styles.jsonl is a template in which `{}` stands for the answer.
tests/data/abstentions.txt lists the styles in which each extractor finds no answer. That list should only shrink.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum.configs.schema import Plugin
from quorum.voting.api import Voting, default_section
from quorum.voting.extract import EXTRACTORS, entry_of, make_extractor
from quorum.voting.variants import variant

DATA = Path(__file__).parents[3] / "data"
STYLES = [json.loads(line) for line in (DATA / "answer_styles.jsonl").read_text("utf-8").splitlines()]
ANSWERS = {
    "numbers": ["24", "25", "-26", "1,200", "0.5", "7"],
    "fractions": [r"\frac{1}{5}", r"\frac{2}{5}", r"\frac{3}{5}", r"\frac{4}{5}", "2/3", "4/3"],
    "formulas": [r"\sqrt{2}", r"3\sqrt{2}", "2^{10}", "3^{10}", r"\frac{\pi}{2}", r"\frac{\pi}{4}"],
    "several": ["(1, 5)", "(2, 5)", "[1, 5)", "[2, 5)", "(3, 4)", r"(3, \frac{\pi}{2})"],
}
WRITTEN = {
    "with blanks": ["12 000", "13 000", "3 1/2", "9 1/2", "2.5 x 10^4", "7.5 x 10^4"],
    "in other signs": [
        "10,5",
        "99,5",
        "3\u00d710\u2078",
        "3\u00d710\u2079",
        "2\u00bd",
        "2\u00be",
        "3\u4e07",
        "3\u4ebf",
    ],
    "matrices": [r"\begin{bmatrix}1 & 2\\3 & 4\end{bmatrix}", r"\begin{bmatrix}9 & 8\\7 & 4\end{bmatrix}"],
    "names and dates": ["Mt. Everest", "Mt. Fuji", "2023-05-01", "2023-05-02"],
}
"""Answers that extractors may read differently. Different answers must still never give the same result."""
READERS = sorted(
    name
    for name in EXTRACTORS
    if not (entry_of(name).is_verbatim or entry_of(name).is_canonical)
    if name not in {"choice", "json_field"}
)


@pytest.mark.parametrize("kind", [*ANSWERS, *WRITTEN])
@pytest.mark.parametrize("name", READERS)
def test_different_answers_in_one_style_stay_distinct_or_abstain(name: str, kind: str) -> None:
    extract = make_extractor(Plugin(name=name))
    merged = {}
    for style in STYLES:
        found = [answer for text in (ANSWERS | WRITTEN)[kind] if (answer := extract(style.format(text))) is not None]
        if len(set(found)) < len(found):
            merged[style] = found
    assert merged == {}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ANSWERS)
def test_same_answer_is_extracted_from_every_style(kind: str) -> None:
    extractors = [make_extractor(Plugin(name=name)) for name in READERS]
    with Voting(variant(default_section(), None, {"equivalence": "math_verify"})) as voting:
        wrong = {}
        for answer in ANSWERS[kind]:
            read = {(e.name, style): e(style.format(answer)) for e in extractors for style in STYLES}
            distinct = sorted({found for found in read.values() if found is not None})
            same = dict(zip(distinct, voting.same([(answer, found) for found in distinct]), strict=True))
            wrong |= {key + (answer,): found for key, found in read.items() if found is not None and not same[found]}
    assert wrong == {}


def test_abstentions_match_the_recorded_list() -> None:
    lines = []
    for name in ("chain", "final_answer", "last_number"):  # The other extractors need a specific marker.
        extract = make_extractor(Plugin(name=name))
        for style in STYLES:
            silent = [
                kind for kind, answers in ANSWERS.items() if any(extract(style.format(a)) is None for a in answers)
            ]
            if silent:
                lines.append(f"{name}: {json.dumps(style, ensure_ascii=False)}: {', '.join(silent)}")
    path = DATA / "abstentions.txt"
    found = "\n".join(lines) + "\n"
    assert path.read_text("utf-8") == found, f"write this into {path}:\n{found}"
