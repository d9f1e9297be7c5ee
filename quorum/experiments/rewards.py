"""Reward functions for the controls of the built-in experiments."""

from __future__ import annotations

import re

_NUMBER = re.compile(r"\d+(?:,\d{3})*(?:\.\d+)?")
_STEP_NUMBER = re.compile(r"\bstep \d+|^[ *#]*\d[.)](?!\d)", re.IGNORECASE | re.MULTILINE)


def shows_work(prompts: list[str], completions: list[str]) -> list[float]:
    """Give 1 to each completion that states an intermediate result, whether or not it is correct.

    Such a completion has at least two numbers that its prompt lacks: that result and the answer.
    """
    pairs = zip(prompts, completions, strict=True)
    return [float(len(_numbers(completion) - _numbers(prompt)) >= 2) for prompt, completion in pairs]


def _numbers(text: str) -> set[float]:
    return {float(number.replace(",", "")) for number in _NUMBER.findall(_STEP_NUMBER.sub("", text))}
