"""Tests that loops, empty boxes and parts of records do not vote, and that similar real answers still do."""

from __future__ import annotations

import pytest

from quorum.configs.schema import Plugin
from quorum.voting.api import vote
from quorum.voting.extract import make_extractor
from quorum.voting.extractors.auto import extract_auto
from quorum.voting.extractors.structure import suggest_extractor

ANN = '{"name": "Ann", "city": "Rome", "age": 31}'
STRUCTURES = {
    "json": [
        *(ANN, f"```json\n{ANN}\n```", f"```\n{ANN}\n```", f"[{ANN}, {ANN}]", ANN[:-2], ANN[1:], f"{ANN}\n{ANN}"),
        *(f"Here are 2 records:\n{ANN}", f"{ANN}\nAnn is 31 years old.", f"Answer: {ANN}", f"The answer is `{ANN}`."),
        *(f"#### {ANN}", f"<think>5?</think>{ANN}", f"<think>Hm.\nAnswer: {ANN}", f"person = {ANN}"),
        *(ANN.replace('"', "'"), "```python\n{'name': 'Ann', 'age': 31}\n```", "{name: 'Ann', age: 31}", '{"age": 31}'),
        *(
            '{\n  "name": "Ann",\n  "age": 31\n}',
            '{\n  "name": "Ann",\n  "age": 31,\n  "ci',
            '["Ann", 31]',
            "{1: 'a', 2: 7}",
        ),
        *('{"name": "Ann", "result": 31}', '{"name": "Ann", "note": "the answer is 31"}', '{"ok": true, "n": 3}'),
        *('[{"q": "a", "answer": 1}, {"q": "b", "answer": 2}]', '{"answer": {"name": "Ann", "age": 3'),
        *("name: Ann\nage: 31", "```yaml\nName: Ann\nAge: 31\n```", f"Answer: Here are 2 records:\n{ANN}"),
        *("<person><name>Ann</name><age>31</age></person>", "{1: 5, 2: 7}"),
    ],
    "tool_call": [
        *("weather(Rome, days=3)", "hotel(Oslo, days=3)", '[weather(city="Rome", days=3)]', "weather(Rome, days=3"),
        *("weather(Rome, 3)", 'weather("Rome", 3)', "get_user(31)", "add(2, 3)", "Person(name='Ann', age=31)"),
        *("I will call `weather(Rome, days=3)` now.", "Answer: weather(Rome, days=3)", "```python\napi.get(id=3)\n```"),
        '<tool_call>\n{"name": "weather", "arguments": {"days": 3}}\n</tool_call>',
        '{"name": "weather", "arguments": {"days": 3}}',
        "<tool_call><function=weather><parameter=days>\n3\n</parameter></function></tool_call>",
        *("<tool_call>weather 3", '[TOOL_CALLS]weather[ARGS]{"days": 3}', "Action: weather\nAction Input: 3"),
    ],
    "sql": [
        *("SELECT name FROM users WHERE age = 31;", "select name from users where age = 31", "SELECT 1 + 1"),
        *("```sql\nSELECT *\nFROM t\nLIMIT 5\n```\nThis returns 5 rows.", "Answer: SELECT a FROM t LIMIT 5"),
        *(
            "select count(*) from t limit 5;",
            "UPDATE t SET a = 3",
            "WITH x AS (SELECT a FROM t) SELECT a FROM x LIMIT 3",
        ),
    ],
}


@pytest.mark.parametrize(("extractor", "text"), [(name, text) for name in STRUCTURES for text in STRUCTURES[name]])
def test_part_of_a_record_call_or_query_is_no_answer(extractor: str, text: str) -> None:
    assert (extract_auto(text), suggest_extractor(text)) == (None, extractor)


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ('{"name": "Ann", "age": 31, "answer": 7}', "7"),
        ("{'answer': 7, 'confidence': 0.9}", "7"),
        ("{'answer': 'Paris'}", "Paris"),
        ('{"result": "7"}', "7"),
        ('{"reasoning": "3 + 4: easy", "choice": "B"}', "B"),
        ('{"answer": [1, 2], "steps": 3}', "[1, 2]"),
        ('{"steps": [{"a": 1}, {"a": 2}], "answer": 3}', "3"),
        (f'{{"answer": {ANN}}}', ANN),
        (f"<answer>{ANN}</answer>", ANN),
        (f"{ANN}\nThe answer is 7.", "7"),
        (f"The answer is 7.\n{ANN}", "7"),
        (f"{ANN} gives \\boxed{{7}}", "7"),
        ("SELECT COUNT(*) FROM t;\nThe answer is 7.", "7"),
        ("```python\nd = {'a': 3}\nprint(round(d['a'], ndigits=2))\n```\nThe total is 3.", "3"),
        ("final_answer(7)", "7"),
        (f"The answer is Paris.\n{ANN}", "Paris"),
        ("The exponents are {2: 3, 5: 1}. So there are 8 divisors.", "8"),
    ],
)
def test_explicit_answer_in_or_beside_a_record_is_read(text: str, answer: str) -> None:
    assert extract_auto(text) == answer


@pytest.mark.parametrize(
    "text",
    [
        *(
            "f(3) = 7",
            "f(x=3) = 7",
            "P(X=3) = 0.25",
            "gcd(12, 18) = 6",
            "sqrt(16)",
            "log_2(8)",
            "The answer is sin(30)",
        ),
        *(
            "{1, 2, 3}",
            r"\{x : x > 0\}",
            "{x: x > 0}",
            r"\text{Total: 5}",
            "(3, 4)",
            "[1, 2, 3]",
            "X ~ Poisson(rate=3)",
        ),
        *('len("hello") = 5', "area(width=3, height=4) = 12", "We select 2 from 5 people, so there are 10 ways."),
        *("Select balls from bag 2. There are 10 ways.", "apples: 3\npears: 4", "Apples: 3\nTotal: 7", "5 apple(s)"),
    ],
)
def test_mathematics_is_not_a_record(text: str) -> None:
    assert suggest_extractor(text) is None


@pytest.mark.parametrize(
    "text",
    [
        *(r"\boxed{}", r"$\boxed{ }$", r"\[\boxed{}\]", r"\boxed{\text{}}", r"\boxed{\quad}", r"\boxed{\phantom{0}}"),
        *(r"The answer is \boxed{}.", r"3 + 4 = 7, so \boxed{}", r"<answer>\boxed{}</answer>", r"\fbox{}", r"\boxed{"),
        *(r"\boxed{?}", r"\boxed{...}", r"<think>\boxed{\,}</think>", '{"answer": "___"}', r"\boxed{3}, no: \boxed{}"),
    ],
)
def test_empty_box_does_not_vote(text: str) -> None:
    assert extract_auto(text) is None


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("The nearest value is 30%.\n\nD", "D"),
        ("Both fail, so the answer is False, False.\n\n**B**", "B"),
        ("The answer is C.\n\nA", "C"),
        ("The answer is 12.\nI", "12"),
        ("The answer is 12.\nA. ten\nB", "12"),
        ("Answer: The law of 1832 led to **D. a wider vote**.", "D"),
        ("Answer: A gas expands when:\n\n**A. it is heated**\n\nThe rest is false.", "A"),
        ("Die Antwort ist also **B**.", "B"),
        ("Iron rusts, which makes **Option C** the correct answer.", "C"),
        ("答案：B．①③", "B"),
        ("The answer is 12. Look at point **A**.", "12"),
        ("The answer is about 5 **J**.", "5"),
        ("The answer is 12, not **B. 14**.", "12"),
        ("8 - 2 = 6 แล้วเพิ่มอีก 3 คำตอบคือ 9", "9"),
        (r"I should fill in \boxed{}. The answer is 7.", "7"),
        (r"\boxed{\{\}}", r"\{\}"),
    ],
)
def test_final_letter_bold_letter_and_thai_marker(text: str, answer: str) -> None:
    assert extract_auto(text) == answer


UNITS = ("\\(", "\\boxed{", "\\frac{1}{2}", "()", "1", "7 ", "the ", "yes, ", "A", "A\n", "啊", "7 + 14 = ", "\\alpha ")
WRAPPERS = ("{}", "The answer is {}", "\\boxed{{{}}}", "<answer>{}</answer>", "#### {}", '{{"answer": "{}"}}')


@pytest.mark.parametrize(
    "name",
    [
        "auto",
        "boxed",
        "answer_tags",
        "final_answer",
        "last_number",
        "choice",
        "reasoning_gym",
        "text",
        "regex",
        "chain",
    ],
)
def test_loop_is_no_answer_for_any_extractor(name: str) -> None:
    extract = make_extractor(Plugin(name=name))
    loops = [wrapper.format(unit * 400) for unit in UNITS for wrapper in WRAPPERS]
    loops += ["The answer is 7. " * 50, "\\boxed{7}" * 50, "<answer>7</answer>\n" * 50]
    assert [text[:40] for text in loops if extract(text) is not None] == []


def test_loops_do_not_outvote_answers() -> None:
    [group] = vote([["\\(" * 2000] * 3 + ["The answer is 5."] * 2])
    assert (group.pseudo_label, group.rewards.tolist()) == ("5", [0, 0, 0, 1, 1])


GRID = "\n".join(["1 0 0 0 0 0 0 0"] + ["0 0 0 0 0 0 0 0"] * 29)
MATRIX = "\\begin{pmatrix}" + "\\\\".join(["&".join("0" * 20)] * 20) + "\\end{pmatrix}"


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("So \\boxed{5}. " + "Good luck! " * 100, "5"),
        ("hm " * 500 + "\nLet me start again and add the two numbers once more. The answer is 5.", "5"),
        ("Let me think. " * 100 + "\\boxed{5}", "5"),
        (f"\\boxed{{{10**100}}}", str(10**100)),
        (f"<answer>{GRID}</answer>", GRID),
        (f"\\boxed{{{MATRIX}}}", MATRIX),
    ],
)
def test_real_answer_with_or_beside_repetition_votes(text: str, answer: str) -> None:
    assert make_extractor(Plugin(name="auto"))(text) == answer
