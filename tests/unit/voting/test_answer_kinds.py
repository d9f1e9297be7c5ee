"""Choices, literals, mathematics and text each get one vote per answer, and the grader agrees with the vote."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.schema import DataSource, Plugin, VotingSection
from quorum.data.ground_truth.references import load_references
from quorum.data.sources.declarations import DeclarationReader
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.text.choice_lists import listed_choices
from quorum.text.letter_case import letters_in_both_cases
from quorum.types import RevealedLabel, Tally
from quorum.voting.api import Voting, vote
from quorum.voting.extract import make_extractor
from quorum.voting.grading import GroundTruth
from quorum.voting.inputs import as_groups, with_prompts
from quorum.voting.tally import Jury

ANIMALS = ("whale", "trout", "bat", "wren", "toad")
MAMMALS = "Which are mammals? Select all.\nA. whale\nB. trout\nC. bat\nD. wren"
slow = pytest.mark.slow


def boxed(*answers: str) -> list[str]:
    return [rf"\boxed{{{answer}}}" for answer in answers]


def tagged(*answers: str) -> list[str]:
    return [f"<answer>{answer}</answer>" for answer in answers]


class Judge:
    """Votes on completions and grades them, with one set of worker processes."""

    def __init__(self, voting: Voting) -> None:
        self._voting = voting
        self._groups: dict[str, Any] = {}
        self.grader = Grader(VotingSection(), declared=lambda prompt: self._groups[prompt].declared)

    def tally(self, texts: Sequence[str], prompt: str = "") -> Tally:
        [self._groups[prompt]] = with_prompts(as_groups([texts]), [prompt])
        return self._voting.tally([self._groups[prompt]])[0]

    def agree(self, truth: str, texts: Sequence[str], prompt: str = "") -> tuple[list[bool], list[bool] | None]:
        """Return which completions vote with the first, and which are right."""
        tally = self.tally(texts, prompt)
        [grades] = self.grader.grade_prompts([(prompt, [truth], tally.answers)])
        return [number == tally.cluster[0] >= 0 for number in tally.cluster], grades


@pytest.fixture(scope="module")
def judge() -> Iterator[Judge]:
    with Voting() as voting, (made := Judge(voting)).grader:
        yield made


# ---- Choices


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        *((text, "A, C") for text in boxed("AC", "C, A", r"\text{A and C}", "(A), (C)", r"\{A, C\}", "bat, whale")),
        *((f"Answer: {one}", "A, C") for one in ("A, C", "CA", "A. whale and C. bat. They nurse.", "['A', 'C']")),
        *(
            (text, "A, C")
            for text in ("AC", "答案：AC", "故选A、C。", "The correct answers are A and C, since they nurse.")
        ),
        ("Answer:\nA. whale\nC. bat", "A, C"),
        ("Answer:\n- **A. whale**\n- **B. trout**\n\nBoth swim.", "A, B"),
        ("Answer: A\nB. trout\nC. bat", "A"),
        ("Answer: A, C\nNo, the answer is B.", "B"),
        ("<think>Answer: A, C</think>Answer: A", "A"),
        ("The answer is A or C.", None),
        ("The answer is B. A.", "B"),
        ("The answer is B. A whale, a bat.", "B"),
        ("The answers are B and D. A whale.", "B, D"),
        ("Answer: C. bat and A. whale", "A, C"),
        ("Correct options: A, C", "A, C"),
        ("**Answers:** A, C", "A, C"),
        ("Options:\nA. whale\nB. trout\nC. bat\nD. wren\n\nThe correct one is **C**.", "C"),
        ("The options are:\nA) whale\nB) trout\nC) bat\nD) wren\nI am not sure", None),
        ("The possible answers are A and C. Bats fly, so I choose **C**", "C"),
        ("The remaining options are A and C.\n\nC", "C"),
        (r"\boxed{C, A, D, B}", "C, A, D, B"),
    ],
)
def test_several_choices_are_one_unordered_answer(judge: Judge, text: str, answer: str | None) -> None:
    assert judge.tally([text], MAMMALS).answers == (answer,)


def test_choice_extractor_and_given_label_read_several_choices() -> None:
    jury = Jury("ground_truth", revealed=(RevealedLabel(prompt_id="0", answer="CA", provenance="ground_truth"),))
    texts = ["Answer: A, C", r"\boxed{C, A}", "Answer: A"]
    [group] = vote([texts], prompts=[MAMMALS], extractor="choice", labels="ground_truth", juries=[jury])
    assert group.rewards.tolist() == [1, 1, 0]


@pytest.mark.parametrize(
    ("prompt", "texts"),
    [
        ("法国的首都是？\nA.罗马\nB.巴黎\nC.柏林", ["答案：B", "答案：巴黎", "答案：B.巴黎"]),
        ("法国的首都是？A、罗马B、巴黎C、柏林", ["答案：B", "答案：巴黎"]),
        ("How far?\n1. 10 km\n2. 12 km\nGive the number.", boxed("2", "12 km")),
        ("Find x.\n1. 10\n2. 12\nGive the number.", boxed("2", "12")),
        ("Which?\nA. A cat\nB. A dog\nC. A cow", ["Answer: B, C", "Answer: B. A dog, C. A cow"]),
        ("Find x.\n(A)10\n(B)12\n(C)14", boxed("B", "12")),
        ("Capital of France?\n1. Rome\n2. Paris\n3. Berlin", ["Answer: 2", "Answer: Paris", "Answer: 2. Paris"]),
        ("Столица?\nА) Рим\nБ) Париж\nВ) Берлин", ["Ответ: Б", "Ответ: (Б)", "Ответ: Б) Париж"]),
        ("ما عاصمة فرنسا؟\nأ) روما\nب) باريس\nج) برلين", ["الإجابة: ب", "الإجابة هي (ب)", "الإجابة: باريس"]),
        ("수도는?\n① 로마\n② 파리\n③ 베를린", ["정답: ②", "정답은 2번입니다.", "정답: ② 파리"]),
        ("Which?\n1. Rome\n2. Paris\n3. Berlin", ["Answer: 3, 1", "Answer:\n1. Rome\n3. Berlin"]),
        ("Which?\n**A.** Rome\n**B.** Paris\nRules:\n1. Be brief.\n2. Use a box.", boxed("B", "Paris")),
    ],
)
def test_label_and_text_are_one_answer_in_any_numbering(judge: Judge, prompt: str, texts: list[str]) -> None:
    assert judge.tally(texts, prompt).cluster == (0,) * len(texts)


@pytest.mark.parametrize(
    "question",
    [
        "From 9 A.M. to 44 B.C.",
        "If A:B = 2:3 and B:C = 4:5",
        "Join (0, 1) and (3, 2) by a line.",
        "1.5 or\n2.5?",
        "1. Add.\n2. Sort.",
        "Tom buys:\n1. 3 apples\n2. 4 pears\n3. 5 figs\nHow many more figs than apples?",
        "Tom buys:\n1. 3 apples\n2. 4 pears\n3. 5 figs\nFind the number of fruits.",
        "Tom pays 1) rent: $500 2) food: $200. Compute the total.",
    ],
)
def test_formulas_and_abbreviations_are_no_choices(question: str) -> None:
    assert listed_choices(question) == {}


@pytest.mark.parametrize(
    ("prompt", "answers"),
    [
        ("Name the segment.", ("AC", "CA")),
        ("Which type?\nA. A\nB. B\nC. AB", ("AB", "BA", "A")),
        ("Which?\n1. 2\n2. 3\n3. 4", ("3", "4", "2")),
        pytest.param("Sort these.\n1. red\n2. green\n3. blue", ("1, 2, 3", "3, 1, 2", "12", "1.2"), marks=slow),
    ],
)
def test_answers_that_only_resemble_choices_stay_apart(judge: Judge, prompt: str, answers: tuple[str, ...]) -> None:
    assert judge.tally(boxed(*answers), prompt).cluster == tuple(range(len(answers)))


def grade_rows(folder: Path, rows: list[dict[str, Any]], answers: list[str]) -> list[list[bool] | None]:
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    sources = [DataSource(path=str(folder / "rows.jsonl"))]
    references = load_references(sources, VotingSection())
    names = list(references._answers)
    with Grader(VotingSection(), declared=DeclarationReader(sources).get) as grader:
        return grader.grade_prompts([(name, references.accepted(name), answers) for name in names])


@pytest.mark.parametrize("truth", [["A", "C"], "['C', 'A']", "AC", "A, C"])
@pytest.mark.parametrize("row", [{"question": "Which?", "options": ANIMALS}, {"question": MAMMALS}])
def test_ground_truth_with_several_choices_needs_all(tmp_path: Path, row: dict[str, Any], truth: Any) -> None:
    answers = ["A, C", "CA", "A", "whale", "A, B, C"]
    assert grade_rows(tmp_path, [row | {"answer": truth}], answers) == [[True, True, False, False, False]]


def test_list_of_texts_holds_aliases_unless_its_column_holds_values(tmp_path: Path) -> None:
    rows = [{"question": "Which?", "answer": cell} for cell in ("['a', 'b']", "{'text': 'a'}", "'Answer: a'")]
    answers = ['["a","b"]', "a", "{'text': 'a'}", "'Answer: a'"]
    lists = [rows[0] | {"answer": cell} for cell in ("['a', 'b']", '["a", "b"]', ["a", "b"])]
    assert grade_rows(tmp_path, lists, answers) == [[True, True, False, False]] * 3
    assert grade_rows(tmp_path, rows, answers) == [[i == right for i in range(4)] for right in (0, 2, 3)]


# ---- Literals


@pytest.mark.parametrize(
    "pair",
    [
        ('"Hello"', '"hello"'), ("'a  b'", "'a b'"), ("'1+2'", "'2+1'"), ("{1: 2}", "{2: 4}"), ("[1]", "1"),
        ("'1'", "1"), ("'True'", "True"), ("''", "' '"), ("'a.'", "'a'"),
        *(pytest.param(pair, marks=slow) for pair in [("[]", "()"), ("[1, 2, 3]", "(1, 2, 3)")]),
    ],
)  # fmt: skip
def test_different_values_are_different_answers(judge: Judge, pair: tuple[str, str]) -> None:
    assert judge.agree(pair[0], tagged(*pair)) == ([True, False], [True, False])


@pytest.mark.parametrize("literal", ["'a, since  b'", "{'a': [1, None]}", "['x', 'y']"])
@pytest.mark.parametrize(
    "frame", ["The answer is %s.", "**Answer:** `%s`", r"\boxed{%s}", "Answer:\n```python\n%s\n```"]
)
def test_literal_is_extracted_whole(judge: Judge, literal: str, frame: str) -> None:
    assert judge.tally([frame % literal]).answers == (literal,)


def test_quoted_prose_equals_its_content(judge: Judge) -> None:
    assert judge.agree("Paris", ['The answer is "Paris".', *boxed("paris")]) == ([True, True], [True, True])
    assert judge.agree("42", ['The answer is "42".', *boxed("42")]) == ([True, True], [True, True])


@pytest.mark.parametrize(
    ("truth", "answer", "is_right"),
    [
        ('"Hamlet"', "hamlet", True),
        ('"yes"', "Yes", True),
        ('"Hamlet"', '"hamlet"', False),
        ('"yes"', "No", False),
        ("'True'", "True", False),
    ],
)
def test_quoted_ground_truth_matches_text_without_quotes(truth: str, answer: str, is_right: bool) -> None:
    assert GroundTruth(truth, make_extractor(Plugin(name="auto"))).matches(answer) is is_right


def random_value(rng: random.Random, depth: int) -> Any:
    """Return a string or container, or below the top also a number or constant."""
    text = "".join(rng.choices("aAbB 12+.,:'\"\\\n{}$é", k=rng.randint(0, 5)))
    kind = rng.choice([str, list, tuple, dict, set][: 5 if depth < 2 else 1] + [int, int, bool] * bool(depth))
    if kind in (str, int, bool):
        return {str: text, int: rng.randint(-9, 99), bool: rng.choice([True, False, None])}[kind]
    keys = rng.sample([*range(2, 9), "k", "K", " "], rng.randint(1, 3))
    if kind is dict:
        return {key: random_value(rng, depth + 1) for key in keys}
    return set(keys) if kind is set else kind(random_value(rng, depth + 1) for _ in keys)


def restate(value: Any, rng: random.Random) -> str:
    """Write a value with random quotes and spaces, and with a set or dictionary in a random order."""
    if isinstance(value, str):
        return rng.choice([repr(value), json.dumps(value)])
    if not isinstance(value, list | tuple | set | dict):
        return repr(value)
    space = rng.choice(["", " ", "  "])
    items = [restate(one, rng) for one in (sorted(value, key=repr) if isinstance(value, set) else value)]
    if isinstance(value, dict):
        items = [f"{key}:{space}{restate(one, rng)}" for key, one in zip(items, value.values(), strict=True)]
    if isinstance(value, set | dict):
        rng.shuffle(items)
    opening, closing = {list: "[]", tuple: "()"}.get(type(value), "{}")
    ending = "," if isinstance(value, tuple) and len(value) == 1 else rng.choice(["", space])
    return opening + f",{space}".join(items) + ending + closing


def change(value: Any, rng: random.Random) -> Any:
    """Change one element of a value."""
    if isinstance(value, str):
        return rng.choice(sorted({value.swapcase(), value + " ", value[::-1], value + "."} - {value}))
    if isinstance(value, set):
        return value - {min(value, key=repr)} | {10}
    if not isinstance(value, list | tuple | dict):
        return 7 if value is None or isinstance(value, bool) else value + 1
    items = dict(value if isinstance(value, dict) else enumerate(value))
    place = rng.choice(list(items))
    items[place] = change(items[place], rng)
    return items if isinstance(value, dict) else type(value)(items.values())


@slow
def test_restated_literal_keeps_the_vote_and_a_changed_one_does_not(judge: Judge) -> None:
    rng = random.Random(0)
    expected = [True] * 3 + [False] * 2
    for _ in range(300):
        value = random_value(rng, 0)
        answers = [restate(one, rng) for one in (value, value, value, change(value, rng), change(value, rng))]
        assert judge.agree(repr(value), tagged(*answers)) == (expected, expected), answers


# ---- Mathematics and text


@pytest.mark.parametrize(
    ("answers", "prompt", "clusters"),
    [
        (("073", "73", "74", "000", "0"), "", (0, 0, 1, 2, 2)),
        (("A negative", "negative", "A flat major", "flat major", "A circle", "circle"), "", (0, 1, 2, 3, 4, 4)),
        pytest.param(("log2", r"\log 2", "2sqrt12", r"4\sqrt{3}", "log2(8)", "3"), "", (0, 0, 1, 1, 2, 2), marks=slow),
        pytest.param(("2R", "R+R", "2r"), "The radii are R and r.", (0, 0, 1), marks=slow),
        pytest.param(("2R", "R+R", "2r"), "The radius is R.", (0, 0, 0), marks=slow),
        pytest.param(("negative 3", "-3", "3"), "", (0, 0, 1), marks=slow),
        pytest.param(("(1,000)", "1000", "[1, 2]", r"1 \le x \le 2"), "", (0, 0, 1, 1), marks=slow),
    ],
)
def test_vote_and_grade(judge: Judge, answers: tuple[str, ...], prompt: str, clusters: tuple[int, ...]) -> None:
    assert judge.tally(boxed(*answers), prompt).cluster == clusters
    assert judge.agree(answers[0], boxed(*answers), prompt)[1] == [number == 0 for number in clusters]


@pytest.mark.parametrize(
    ("question", "letters"),
    [
        ("A square has a side of $a$. Find twice the side.", ""),
        ("Point A lies on a circle with a 3 cm radius.", ""),
        ("A ring has the radii R and r. A line cuts a chord.", "r"),
        ("A square has the area A and the side a.", "a"),
        ("Let a be the side, and $A$ the area.", "a"),
    ],
)
def test_articles_are_no_variables(question: str, letters: str) -> None:
    assert letters_in_both_cases(question) == letters


@slow
def test_single_value_joins_the_most_frequent_answer_that_ends_in_it(judge: Judge) -> None:
    parts = [rf"The width is \boxed{{{width}}} and the area is \boxed{{35}}." for width in (7, 5, 5)]
    assert judge.tally([*parts, *boxed("35", "35.0", "5", "30")]).cluster == (0, 1, 1, 1, 1, 2, 3)


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        (r"The width is \boxed{3} m and the height is \boxed{8} m.", r"(3;\quad 8)"),
        (r"The floor is $\boxed{3}$ square meters, and the height is $\boxed{8}$ m.", r"(3;\quad 8)"),
        ("Rate: $\\boxed{3}\\,\\text{kg}$\nTime: \\boxed{8} s", r"(3;\quad 8)"),
        (r"x = \boxed{3} m, y = \boxed{8} m", "(3, 8)"),
        (r"\boxed{3} hours, \boxed{180} minutes", "180"),
        (r"$\boxed{1.5}$ km, $\boxed{1500}$ m", "1500"),
        (r"\boxed{2} hours, \boxed{30} minutes", "2, 30"),
        (r"\boxed{3} m, \boxed{8} m", "3, 8"),
        (r"It takes \boxed{2} hours, or \boxed{120} minutes.", "120"),
        (r"The radius is \boxed{3} m, so the area is \boxed{8} m.", "8"),
        (r"The width is \boxed{3} but wait, the height is \boxed{8} m.", "8"),
    ],
)
def test_unit_does_not_hide_a_part(text: str, answer: str) -> None:
    assert make_extractor(Plugin(name="auto"))(text) == answer


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("The answer is negative 3.", "-3"),
        ("It is minus 2.5.", "-2.5"),
        ("Answer: negative 3 degrees", "-3"),
        ("The answer is 5 minus 3.", "5 minus 3"),
        ("So 5 minus 3 is 2.", "2"),
        ("She tested negative 3 times.", "3"),
    ],
)
def test_sign_in_words_is_extracted(text: str, answer: str) -> None:
    assert make_extractor(Plugin(name="auto"))(text) == answer


@slow
def test_stated_default_of_a_tool_is_the_same_call() -> None:
    parameters = {"city": {"type": "string"}, "unit": {"default": "C"}, "days": {"default": 1}}
    tools = [{"name": "weather", "parameters": {"properties": parameters}}]
    calls = [f"[weather(city='Rome'{rest})]" for rest in ("", ", unit='C', days=1.0", ", unit='F'", ", days=True")]
    assert vote([calls], extractor="tool_call", columns={"tools": [tools]})[0].clusters == (0, 0, 1, 2)


# ---- The vote and the grader agree
#
# Each function returns a prompt, a ground truth, and a mix of right and wrong answers.

Case = tuple[str, str, list[str]]


def choice_case(rng: random.Random) -> Case:
    labels = rng.choice(["ABCDE", "abcde", "АБВГД", "12345", "①②③④⑤", "ΑΒΓΔΕ", "กขคงจ"])
    prompt = "Which?\n" + "\n".join(f"{label}) {text}" for label, text in zip(labels, ANIMALS, strict=True))
    prompt = prompt.replace(")", "") if "①" in labels else prompt

    def write(places: list[int]) -> str:
        form = rng.choice(["{0}", "({0})", "{0}) {1}", "{1}"])
        items = [form.format(labels[place], ANIMALS[place]) for place in rng.sample(places, len(places))]
        return rng.choice([", ", " and ", "; ", "、"]).join(items)

    right, other = (rng.sample(range(5), rng.randint(1, 3)) for _ in range(2))
    return prompt, write(right), [write(places) for places in (right, right, right, other, right[:1])]


def literal_case(rng: random.Random) -> Case:
    value = random_value(rng, 0)
    return "", repr(value), [restate(one, rng) for one in (value, value, change(value, rng), random_value(rng, 0))]


def number_case(rng: random.Random) -> Case:
    forms = ["%d", "%03d", "%d.0", "x = %d", r"\frac{%d}{1}", "+%d", r"\textbf{%d}"]
    forms.append(rng.choice([r"\$%d", r"%d \text{ cm}", "%d apples"]))
    right = rng.randint(1, 98)
    return (
        "",
        rng.choice(forms) % right,
        [form % rng.choice([right, right, right + 1]) for form in forms] + [str(right)],
    )


def text_case(rng: random.Random) -> Case:
    words = rng.choice([("yes", "true", "no"), ("east", "west"), ("A negative", "negative"), ("new york", "york")])
    forms: list[Callable[[str], str]] = [str, str.capitalize, r"\text{{{}}}".format, "**{}**".format, "{}.".format]
    return "", words[0], [words[0], *(form(rng.choice(words)) for form in forms)]


@slow
@pytest.mark.parametrize("make_case", [choice_case, literal_case, number_case, text_case])
def test_answers_that_are_right_for_one_ground_truth_vote_together(
    judge: Judge, make_case: Callable[[random.Random], Case]
) -> None:
    """The exceptions are listed in docs/reference/voting.md, under "Right answers that vote apart"."""
    rng = random.Random(0)
    for _ in range(60):
        prompt, truth, answers = make_case(rng)
        tally = judge.tally(tagged(*answers), prompt)
        [grades] = judge.grader.grade_prompts([(prompt, [truth], tally.answers)])
        assert grades is not None and any(grades), (truth, answers)
        winner = tally.cluster[grades.index(True)]
        assert [number == winner for number in tally.cluster] == grades, (truth, answers)
