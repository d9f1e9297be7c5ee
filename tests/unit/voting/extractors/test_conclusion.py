"""A closing sentence that agrees with the last calculation outweighs the phrases before it."""

import pytest

from quorum.configs.schema import Plugin
from quorum.voting.extract import make_extractor

AUTO = make_extractor(Plugin(name="auto"))


@pytest.mark.parametrize(
    "step",
    [
        "To find this, we multiply.",
        "This can be written as a product.",
        "We need to know the price of all boxes.",
        "The total is unknown.",
        "Here's how to do it:",
        "Note that every box costs the same.",
    ],
)
@pytest.mark.parametrize(
    "ending",
    [
        "C = 4 * 6\nC = 24\n\nAnn pays 24 dollars.",
        "\\[ 4 \\times 6 = 24.00 \\]\nTherefore, Ann pays $24 for the 4 boxes.",
        "Therefore, Ann pays 4 * 6 = 24 dollars at the till.",
        "In all, she would pay 4 x 6 = $24.",
    ],
)
def test_phrase_inside_a_solution_does_not_end_it(step, ending):
    text = f"A box costs 6 dollars. {step}\n{ending}"
    assert AUTO(text) == "24"


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("The bill is 4 * 6 = 24. Therefore, Ann pays a third of $24, which is $24 / 3 = $8.", "8"),
        ("7 apples. She started with 7 + 5 = 12.", "7"),
        ("So x is 4. Let's check: 2 * 4 + 3 = 11. So the left side is 11.", "4"),
        ("Ann has 7 left. This is because 7 + 5 = 12.", "7"),
        ("Ann has 7 left. This makes sense, because 7 + 5 = 12. She started with 12 apples.", "7"),
        ("Ann has 7 left. Note that if she buys 5, 7 + 5 = 12. She would have 12.", "7"),
        ("There are 9 crates. She buys 4 * 6 = 24 eggs. The price of 24 eggs is unknown.", None),
    ],
)
def test_only_a_calculation_that_leads_to_the_conclusion_counts(text, answer):
    assert AUTO(text) == answer
