"""Tests the default extractor, `auto`, on completions in many formats."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum.voting.extractors.auto import extract_auto

PLAIN = Path(__file__).parents[3] / "data" / "plain_answers.jsonl"
"""Model-labelled lines of [completion, answer or null], written in the style of instruct models."""


def test_plain_answers_match_their_labels() -> None:
    lines = [json.loads(line) for line in PLAIN.read_text("utf-8").splitlines()]
    assert {text: extract_auto(text) for text, _ in lines} == dict(lines)


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        # A thinking block gives an answer only if it ends with an explicit marker.
        (r"<think>Perhaps \boxed{3}.</think>The answer is 7.", "7"),
        (r"<think>5 + 8 = 13, hence \boxed{13}.</think>", "13"),
        ("<think>\n6 + 9 = 15.\n\n**Answer: 15**", "15"),
        ("<think>Maybe the answer is 5? Let me check.", None),
        ("<|channel>thought\nMaybe A? No: it floats.<channel|>C", "C"),
        ("<think>Half of it is 22.\\end{think}\n<answer>22</answer>", "22"),
        # Explicitly marked answers take priority.
        (r'{"reasoning": "\( k = 7 \), so the answer is 7", "answer": "a multiple of 7"}', "a multiple of 7"),
        ("The correct answer is option 3: Ann.\n\n<ANSWER>3</ANSWER>", "3"),
        ("So <answer>12", "12"),
        ("She has 9 eggs.\n#### 9", "9"),
        ("#### Given\n- 3 boxes\n\n#### Solution\n3 × 4 = 12", "12"),
        ("第三项正确。\n【答案】C <eoa>", "C"),
        ("Half of them is 15.\n\n**Jibu: 15**", "15"),
        ("The answer is (A) and (C).", None),
        (" 15\n\nQ: How many eggs are in 3 boxes of 8?\nA: 24\n\nQ:", "15"),
        ("So the answer is ] ).", "] )"),
        (r"\[ n^2 - 7 = 114 \quad \Rightarrow \quad n^2 = 12", None),
        # A box in a follow-up question that the model invents is ignored.
        ("The answer is 5.\n\nQuestion: What is 2 + 2?\nAnswer: \\boxed{4}", "5"),
        ("The answer is 5.</s> And then \\boxed{4}", "5"),
        ("The answer is 5.<|im_end|>\n<|im_start|>user\n2 + 2?<|im_end|>\n\\boxed{4}", "5"),
        # The result is extracted, not the given number of friends.
        ("That makes 12 stickers for each of the 6 friends.", "12"),
        ("Each of the 6 friends gets 15 stickers.", "15"),
        # Unexpected characters do not break extraction.
        ("0¤", "0"),
        ("The total is 12 ¤.", "12"),
        ("It costs 3,1415 million.", "3,1415 million"),
        ("The answer is $..5", "$..5"),
        ("答案是)=9-3", ")=9-3"),
        ("\r\\alpha", "\\alpha"),
        # Names, objects and directions are extracted.
        ("So the toy on the left is the blue car.", "blue car"),
        ("Let us see who sits beside Ben. Therefore, Mia is sitting to the right of Ben.", "Mia"),
        ("After the second turn you are facing north.", "north"),
        ("Ann has 9 and Tom has 7, so Ann has more marbles.", "Ann"),
        ("In 9 days it will be Friday.", "Friday"),
        ("She overtakes one runner and is in third place.", "third place"),
        ("범인은 C입니다.", "C"),
        ("如果面向东，右转90度就是南方。", "南方"),
        ("The method is the same.", None),
        # A later correction replaces a stated answer.
        ("The answer is 8.\n\nWait, I forgot the 3 dogs. So there are 11 animals.", "11"),
        ("The answer is 8. Hmm, let me recount: 4 × 3 = 12. So it is 12.", "12"),
        ("The answer is 8. No, that is fine.", "8"),
        # A truncated text gives an answer only if it holds a single finished calculation.
        ("We need 3 boxes for the first day. For the second day, we look at the price", None),
        ("1. Each row has 6 seats.\n2. There are 4 rows.\n3.", None),
        ("First we take 40 - 12 = 28. Then we add the apples of the second day, 28 +", None),
        ("17 + 25 = 42\n\nSo the sum of the two", "42"),
        ("The first shelf holds 9 books.\n\nNow, for the second shelf:\n- We", None),
        ("1. Count the chairs:\n\\[ 4 \\times 6 = 24 \\]\n\n2. Then, calculate the number of tables", None),
        ("He has 6 pens left, so he doesn't", None),
        # Remarks around the answer are ignored.
        ("남은 사탕은 8개입니다.\n\n참고로, 처음에는 20개였습니다.", "8"),
        ("The trip takes 3 hours. This method works for any speed above 50 km/h.", "3"),
        ("### Conclusion\n\nIt is cheaper to take the bus.", None),
        ("Answer:\nHe reads 30 pages.\nAt 2 minutes a page, he reads for 60 minutes.", "60"),
        ("Answer: Step 1: 3 + 4 = 7. Step 2: 7 × 2 = 14.\n\nSo he has 14 stamps.", "14"),
        ("Conclusion: No, the box is too small for 12 eggs.", "No"),
        ("Yes, the house was built in 1912.", "Yes"),
        ("Answer: (A) wood (C) glass", None),
        ("每人得到12张贴纸。所以4个朋友一共有48张。", "48"),
        # Currency signs, labels and surrounding words are stripped from a stated answer.
        ("Final answer: $1,250", "1250"),
        ("**Final Answer:** $\\$75$", "75"),
        ("Resposta final: R$ 1.500", "1.500"),
        ("The final answer is:\n\\[ \\text{Sum} = 3 + 8 = 11 \\]", "11"),
        ("The answer is: \\[ x = 3, y = 4 \\]", "x = 3, y = 4"),
        ("**Final Answer:** The area is $9\\pi$ square units.", "9\\pi"),
        ("**Final answer:** The lamp is pointing **up**.", "up"),
        ("<answer>\n36 / 9 = 4\n</answer>", "4"),
        ("Respuesta final: B", "B"),
        ("The answer is likely:\nc) Hardly any, since the ice melts.", "C"),
        ("So the best thing to do is:\n\nb) wait", "B"),
        ("Of these, **b) a taxi** is the fastest way. The train takes 3 hours.", "B"),
        ("A resposta correta é a alternativa C.", "C"),
        ("Final answer: It cannot be determined from these 3 facts.", None),
    ],
)
def test_auto_extracts_the_intended_answer(text: str, answer: str | None) -> None:
    assert extract_auto(text) == answer
