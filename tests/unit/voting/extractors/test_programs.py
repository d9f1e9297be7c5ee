"""A number in a program or in its explanation is no answer."""

import pytest

from quorum.voting.extractors.auto import extract_auto

PYTHON = "```python\ndef f(n):\n    answer = 3\n    return n + 2\n```"


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        (PYTHON, None),
        (f"{PYTHON}\nFor example, f(1) = 3. The function adds 2.", None),
        (f"{PYTHON}\nIf n is 0, the answer is 2.", None),
        (f"Answer:\n{PYTHON}\n#### Explanation\nIt takes 1 step.", None),
        (f"<answer>{PYTHON}</answer>", None),
        ("```cpp\n#include <cstdio>\nint main() { return 0; }\n```\nIt runs in 1 second.", None),
        ("```\nn = int(input())\nprint(n * 2)", None),
        ("Here it is:\n\ndef f(n):\n    return n + 2\n\nIt adds 2.", None),
        (f"{PYTHON}\nSo it is \\boxed{{x + 7}}.", "x + 7"),
        (f"{PYTHON}\nWe run it.\n\nSo the answer is 7.", "7"),
        (f"{PYTHON}\n**Answer:**\n```python\n'a b'\n```", "'a b'"),
        (f"The answer is 7.\n{PYTHON}", "7"),
        (f"{PYTHON}\n```output\n7\n```\nShe has 7 apples.", "7"),
        ("<python>\nimport math\nprint(7)\n</python><result>7</result>\nShe has 7 apples.", "7"),
        (f"<think>{PYTHON}</think>She has 7 apples.", "7"),
        (f"{PYTHON}\nSo f(3) gives 4. The answer is 4.", "4"),
        (f"{PYTHON}\nf(3) gives 4.5, so the answer is 4.5. It took 2 steps.", "4.5"),
        (f"{PYTHON}\nIt adds 2.\n**Final answer:**\n4", "4"),
        (f"{PYTHON}\nSo f(3) gives 4.", None),
        (f"{PYTHON}\nIt adds 2. The answer is 2 if n is 0.", None),
        (f"{PYTHON}\nThe loop is skipped when n is 0, so the answer is 2.", None),
        ("class A has 3 pupils:\nAnn, Bo and Cy.\nclass B has 4 pupils:\n  So there are 7 pupils.", "7"),
        ("class A:\n3 pupils\nSo there are 7 pupils.", "7"),
        ("from Spain import 3 cars and 4 vans.\nSo there are 7 vehicles.", "7"),
        ("class A(B):\n\n    size = 3\n\nIt has 1 field.", None),
        ("from math import pi\nprint(pi * int(input()))\nIt prints 1 line.", None),
        ("The class has 12 children.", "12"),
        ("```python\nprint(3 * 4)\n```\nShe has 12 apples.", "12"),
        ("```python\nprint(3 * 4)\n```", None),
    ],
)
def test_only_an_answer_that_is_marked_beside_a_program_votes(text, answer):
    assert extract_auto(text) == answer
