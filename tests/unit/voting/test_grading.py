"""A completion that states the ground truth is correct, and one that states another answer is not."""

import json
import random
import sqlite3
from contextlib import closing

import pytest

from quorum.configs.schema import Plugin, VotingSection
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.types import RevealedLabel
from quorum.voting import api
from quorum.voting.equivalence import EQUIVALENCES
from quorum.voting.extract import EXTRACTORS, make_extractor
from quorum.voting.grading import GroundTruth
from quorum.voting.tally import Jury

CLASSES = ["positive", "negative", "Sci/Tech", "card_declined"]
WORDS = "apple birch cedar daisy elder fern gorse hazel".split()
BOX = "It follows that \\boxed{%s}."
SENTENCE = "We work it out. So the answer is %s."
TAGS = "<answer>%s</answer>"


def two(rng, values, *forms):
    """Return two different ground-truth answers in each form."""
    return [[form % value for value in rng.sample(values, 2)] for form in forms]


def numbers(rng):
    return two(rng, range(2, 99), "%d", "-%d", "%03d", "%d.50", "%d,000", "$%d", "%d%%", "%d apples", "x = %d")


def letters(rng):
    return two(rng, "ABCD", "%s", "(%s)", "%s)", "(%s) a hive") + two(rng, "abcd", "(%s)")


def short_answers(rng):
    return [
        *numbers(rng),
        *letters(rng),
        *two(rng, "KLMNOPQR", "(%s)"),
        *two(rng, range(2, 99), "(1, %d)", "12/25/19%02d"),
        *two(rng, WORDS, "%s", "%s tree"),
        *(rng.sample(pair, 2) for pair in (["yes", "no"], ["Yes", "No"], ["true", "false"], ["TRUE", "FALSE"])),
    ]


def with_latex(rng):
    return short_answers(rng) + two(rng, range(2, 99), "%d^\\circ", "\\frac{1}{%d}", "%d\\sqrt{2}")


def queries(rng):
    return two(rng, range(9), "SELECT a + %d FROM t", "select a * %d + 1 from t;")


STYLES = {
    "auto": (with_latex, [BOX, SENTENCE, TAGS, "Answer: **%s**"], {}),
    "boxed": (short_answers, [BOX], {}),
    "boxed_raw": (short_answers, [BOX], {}),
    "answer_tags": (short_answers, [TAGS], {}),
    "reasoning_gym": (short_answers, [TAGS], {}),
    "final_answer": (short_answers, [SENTENCE], {}),
    "chain": (short_answers, [BOX, SENTENCE], {}),
    "last_number": (numbers, [SENTENCE], {}),
    "choice": (letters, [SENTENCE], {}),
    "text": (short_answers, ["%s"], {}),
    "regex": (short_answers, ["Result: %s"], {"pattern": "Result: (.*)"}),
    "json_field": (lambda rng: numbers(rng) + letters(rng), ['{"answer": "%s"}'], {}),
    "label": (lambda rng: two(rng, CLASSES, "%s"), ["Label: %s"], {"classes": CLASSES}),
    "json": (lambda rng: two(rng, range(9), '{"b": %d.0, "a": "x"}'), ["Here it is: %s"], {}),
    "tool_call": (lambda rng: two(rng, range(9), "f(x=%d)", '{"name": "f", "arguments": {"x": %d}}'), ["%s"], {}),
    "sql": (queries, ["```sql\n%s\n```"], {}),
}


def combinations():
    """Pair every extractor with every equivalence that suits it. Most pairs start workers, so they are slow."""
    for extractor in EXTRACTORS:
        for equivalence in EQUIVALENCES:
            if (equivalence == "sql") == (extractor == "sql"):
                is_main = (extractor, equivalence) in (("auto", "exact"), ("sql", "sql"))
                yield pytest.param(extractor, equivalence, marks=() if is_main else pytest.mark.slow)


@pytest.mark.parametrize(("extractor", "equivalence"), list(combinations()))
def test_only_the_completion_that_states_the_ground_truth_is_correct(extractor, equivalence, tmp_path):
    with closing(sqlite3.connect(tmp_path / "a.db")) as database:
        database.executescript("CREATE TABLE t (a); INSERT INTO t VALUES (3);")
    settings = {"sql": {"databases": str(tmp_path / "a.db")}, "reasoning_gym": {"task": "family_relationships"}}
    generate, styles, options = STYLES[extractor]
    section = VotingSection(
        extractor=Plugin(name=extractor, options=options),
        equivalence=Plugin(name=equivalence, options=settings.get(equivalence, {})),
    )
    pairs = generate(random.Random(f"{extractor} {equivalence}"))
    extract = make_extractor(section.extractor)
    prompts = [("0", [pair[0]], [extract(style % one) for one in pair]) for pair in pairs for style in styles]
    with Grader(section) as grader:
        graded = zip(prompts, grader.grade_prompts(prompts), strict=True)
    assert [prompt for prompt, verdicts in graded if verdicts != [True, False]] == []


SAME = [
    ("yes", "The answer is yes."),
    (json.dumps(True), "Yes."),
    ("(B)", "The answer is (B)."),
    ("B", "\\boxed{\\text{B. a hive}}"),
    ("025", "\\boxed{25}"),
    ("40^\\circ", "\\boxed{40}"),
    ("60", "So 60% of them are red."),
    ("positive", "Positive."),
    ("a compound.", "A compound."),
]


def test_given_label_rewards_its_statement():
    labels = [RevealedLabel(prompt_id="0", answer=truth, provenance="ground_truth") for truth, _ in SAME]
    juries = [Jury("ground_truth", revealed=(label,)) for label in labels]
    voted = api.vote([[text, "\\boxed{8}"] for _, text in SAME], labels="ground_truth", juries=juries)
    assert [group.rewards.tolist() for group in voted] == [[1, 0]] * len(SAME)


def test_latex_is_graded_by_value_but_votes_as_text():
    answers = ["2 \\frac{1}{3}", "\\dfrac73", "\\frac{2}{3}"]
    with Grader(VotingSection(equivalence=Plugin(name="exact"))) as grader:
        assert grader.grade("2\\frac{1}{3}", answers) == [True, True, False]
    assert api.vote([[BOX % one for one in (*answers, "025", "25")]], equivalence="exact")[0].clusters == (
        0,
        1,
        2,
        3,
        4,
    )


@pytest.mark.parametrize("extractor", ["auto", "last_number", "chain", "choice"])
def test_a_part_of_the_ground_truth_is_wrong(extractor):
    extract = make_extractor(Plugin(name=extractor))
    pairs = [(truth, "3") for truth in ("2 or 3", "x > 3", "3!", "3x", "x+3", "\\ln 3", "sqrt(3)", "-\\$3", "'003")]
    pairs += [("A", "A) red or B) blue"), ("(A) and (C)", "A"), ("0.5", "0.5%"), ("$5", "€5"), ("CO", "Co")]
    assert [(truth, answer) for truth, answer in pairs if GroundTruth(truth, extract).matches(answer)] == []
