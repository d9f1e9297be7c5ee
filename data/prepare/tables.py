"""Write arithmetic prompt files: `python -m quorum.data.prepare.tables [runs/tables]`.

Times-table questions go into the given directory. Equations to complete go into its subdirectories `sums/` and
`products/`. No pair of operands in a `test.jsonl` occurs in the matching `train.jsonl`, in either order. The column
`other` holds a paraphrase of the prompt.
"""

from __future__ import annotations

import json
import operator
import random
import sys
from collections.abc import Callable, Iterable
from itertools import combinations, combinations_with_replacement
from pathlib import Path

HELD_OUT = 16
"""The number of multiplications, such as 7 x 8, that are held out for testing. Both orders count as one."""
NUM_TEST, NUM_TRAIN = 64, 96
"""Numbers of test and training equations for each operation."""


def write_tables(directory: Path) -> None:
    """Write all prompt files into `directory`. The output is deterministic."""
    pairs = list(combinations_with_replacement(range(2, 13), 2))
    random.Random(0).shuffle(pairs)
    for name, some in (("test", pairs[:HELD_OUT]), ("train", pairs[HELD_OUT:])):
        both = (pair for a, b in some for pair in dict.fromkeys(((a, b), (b, a))))
        _write(directory, name, ((f"What is {a} times {b}?", f"Compute {b} * {a}.", a * b) for a, b in both))
    _write_equations(directory / "sums", range(10, 100), "+", operator.add)
    _write_equations(directory / "products", range(2, 21), "*", operator.mul)


def _write_equations(directory: Path, numbers: range, sign: str, result: Callable[[int, int], int]) -> None:
    pairs, rng = list(combinations(numbers, 2)), random.Random(0)
    rng.shuffle(pairs)
    pairs = [(a, b) if rng.random() < 0.5 else (b, a) for a, b in pairs]
    for name, some in (("test", pairs[:NUM_TEST]), ("train", pairs[NUM_TEST : NUM_TEST + NUM_TRAIN])):
        _write(directory, name, ((f"{a} {sign} {b} =", f"{b} {sign} {a} =", result(a, b)) for a, b in some))


def _write(directory: Path, name: str, rows: Iterable[tuple[str, str, int]]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    lines = (json.dumps({"prompt": prompt, "other": other, "answer": str(answer)}) for prompt, other, answer in rows)
    (directory / f"{name}.jsonl").write_text("".join(f"{line}\n" for line in lines), "utf-8")


if __name__ == "__main__":
    write_tables(Path(*sys.argv[1:] or ["runs/tables"]))
