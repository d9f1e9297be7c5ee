"""Write arithmetic prompt files: `python -m quorum.data.prepare.tables [runs/tables]`.

Times-table questions go into the given directory. Equations to complete go into the subdirectories that `EQUATIONS`
names. No pair of operands in a `test.jsonl` occurs in the matching `train.jsonl`, in either order. The column `other`
holds a paraphrase of the prompt.

Number sequences to continue go into the subdirectory `sequences`. No test sequence occurs in training.
"""

from __future__ import annotations

import json
import operator
import random
import sys
from collections.abc import Callable, Iterable
from itertools import combinations, combinations_with_replacement, product
from pathlib import Path
from typing import NamedTuple

from quorum.utils.outputs import require_empty

HELD_OUT = 16
"""The number of multiplications, such as 7 x 8, that are held out for testing. Both orders count as one."""
NUM_TEST, NUM_TRAIN = 64, 96
"""The default numbers of test and training equations."""


class Equations(NamedTuple):
    """A task whose prompts are equations with two different operands and a missing result."""

    template: str
    operands: range
    result: Callable[[int, int], int]
    num_test: int = NUM_TEST
    num_train: int = NUM_TRAIN


EQUATIONS = {
    "sums": Equations("{} + {} =", range(10, 100), operator.add),
    "products": Equations("{} * {} =", range(2, 21), operator.mul),
    "sums-large": Equations("{} + {} =", range(10, 100), operator.add, num_test=200, num_train=2048),
    "sums-in-words": Equations("{} plus {} equals", range(10, 50), operator.add, num_test=200, num_train=576),
}
"""The equation tasks, by the name of their subdirectory."""
NUM_TEST_SEQUENCES = 300


def write_tables(directory: Path) -> None:
    """Write all prompt files into `directory`. The output is deterministic."""
    pairs = list(combinations_with_replacement(range(2, 13), 2))
    random.Random(0).shuffle(pairs)
    for name, some in (("test", pairs[:HELD_OUT]), ("train", pairs[HELD_OUT:])):
        both = (pair for a, b in some for pair in dict.fromkeys(((a, b), (b, a))))
        _write(directory, name, ((f"What is {a} times {b}?", f"Compute {b} * {a}.", a * b) for a, b in both))
    for name, task in EQUATIONS.items():
        _write_equations(directory / name, task)
    _write_sequences(directory / "sequences")


def _write_equations(directory: Path, task: Equations) -> None:
    pairs, rng = list(combinations(task.operands, 2)), random.Random(0)
    rng.shuffle(pairs)
    pairs = [(a, b) if rng.random() < 0.5 else (b, a) for a, b in pairs]
    test, train = pairs[: task.num_test], pairs[task.num_test : task.num_test + task.num_train]
    prompt = task.template.format
    for name, some in (("test", test), ("train", train)):
        _write(directory, name, ((prompt(a, b), prompt(b, a), task.result(a, b)) for a, b in some))


def _write_sequences(directory: Path) -> None:
    """Write prompts such as "964, 966, 968," whose three-digit numbers rise by 1 or by 2."""
    sequences = [range(first, first + 4 * step, step) for first, step in product(range(100, 981), (1, 2))]
    random.Random(0).shuffle(sequences)
    for name, some in (("test", sequences[:NUM_TEST_SEQUENCES]), ("train", sequences[NUM_TEST_SEQUENCES:])):
        _write(directory, name, ((f"{a}, {b}, {c},", f"{a}; {b}; {c};", answer) for a, b, c, answer in some))


def _write(directory: Path, name: str, rows: Iterable[tuple[str, str, int]]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    lines = (json.dumps({"prompt": prompt, "other": other, "answer": str(answer)}) for prompt, other, answer in rows)
    (directory / f"{name}.jsonl").write_text("".join(f"{line}\n" for line in lines), "utf-8")


if __name__ == "__main__":
    folder = Path(*sys.argv[1:] or ["runs/tables"])
    require_empty(folder)
    write_tables(folder)
