"""Hashes the results of the first release's extractors and equivalence on many inputs, to detect any change.

Run `python tests/support/first_readings.py [SUFFIX]` to print the hashes. SUFFIX is appended to the extractor names.
Put another commit on PYTHONPATH to get its hashes. tests/data/first_readings.json holds those of commit 5283677.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import random
import sys
from collections.abc import Callable

EXTRACTORS = (
    "answer_tags", "boxed", "chain", "choice", "final_answer", "json_field", "last_number", "reasoning_gym",
)  # fmt: skip
_PIECES = (
    "\\boxed{", "\\boxed ", "\\fbox{", "}", "{", "\\frac{1}{2}", "$", "\\(", "\\)", "**", "The answer is ",
    "Answer: ", "**Final Answer**\n", "<answer>", "</answer>", "<think>", "</think>", '{"answer": ', '"7"}', "7",
    "-3", "1,234", ".5", " ", " ", "\n", ".", ", ", "A", "(B)", "option C is correct", "and", "x", "\uff1a", "\u3002",
    "####", "\\text{ cm}",
)  # fmt: skip


_ANSWERS = (
    "12", "12 cm", "12 m", "-12", "12.0", "1,200", "1200", "0.5", "50\\%", "50", "1/2", "\\frac{1}{2}", "\\dfrac12",
    "2^3", "8", "\\sqrt{8}", "2\\sqrt{2}", "x+1", "1+x", "x=3", "3", "y=3", "(1, 2)", "(2, 1)", "\\{1, 2\\}",
    "\\{2, 1\\}", "1, 2", "[1, 2)", "1 \\le x < 2", "\\text{yes}", "Yes", "no", "B", "(B)", "\\uff14\\uff12", "42",
    "\\$5", "5 dollars", "10:15", "3:4", "\\pi",
)  # fmt: skip


def texts() -> list[str]:
    """Return deterministic random concatenations of answer fragments."""
    generator = random.Random(1)
    return ["".join(generator.choices(_PIECES, k=generator.randint(1, 14))) for _ in range(6000)]


def hashes(
    extractor: Callable[[str], Callable[[str], str | None]], equal: Callable[[str, str, bool, int, int], bool]
) -> dict[str, str]:
    """Return one hash of the results for each extractor, and one for the equivalence."""
    found = {name: [extractor(name)(text) for text in texts()] for name in EXTRACTORS}
    verdicts = [equal(one, other, True, 6, 15) for one, other in itertools.combinations(_ANSWERS, 2)]
    return {name: _hash(value) for name, value in {**found, "math_verify": verdicts}.items()}


def _hash(value: object) -> str:
    return hashlib.blake2b(json.dumps(value).encode(), digest_size=16).hexdigest()


if __name__ == "__main__":
    from importlib import import_module
    from importlib.util import find_spec

    prefix = "quorum." if find_spec("quorum.voting") else ""  # In 5283677, the stages were top-level packages.
    Plugin = import_module(f"{prefix}configs.schema").Plugin
    math_equal = import_module(f"{prefix}voting.answers.mathematics").equal
    make_extractor = import_module(f"{prefix}voting.extract").make_extractor
    suffix = sys.argv[1] if len(sys.argv) > 1 else ""
    found = hashes(lambda name: make_extractor(Plugin(name=name + suffix)), math_equal)
    sys.stdout.write(json.dumps(found, indent=1) + "\n")
