"""Create a miniature: a toy base model (0.5 M parameters) that solves one small task unreliably, and its prompts.

    python -m quorum.data.prepare.miniatures TASK OUT_DIR [--level 0 | --every-level] [--noise 0.1] [--seed 0]

The command writes the model and tokenizer to `base/`. It writes `train.parquet` and `test.parquet` in the format of
`quorum data`, with the answers in separate files. Test prompts occur neither in the training prompts nor in the model's
supervised traces. The same arguments give the same files, although the exact weights also depend on the number of
threads. The `mini/TASK` presets train on this output.

Each task takes digits as input and has a few reasoning steps, a boxed answer and an error model. All tasks share the
demo's tokenizer. An error in one step propagates to later steps. A majority vote corrects symmetric errors, because
they cancel. One-sided errors accumulate, so the majority is wrong on longer problems.
"""

from __future__ import annotations

import argparse
import hashlib
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

from quorum.errors import DataError

from .tiny_model import DrawTrace, Stage, add_options, make_model
from .write import Example, content_keys, write_prepared

HELD_OUT_SHARE = 8
"""The inverse of the fraction of prompts that are held out for testing: 8 means one prompt in eight.

A hash of a prompt's text decides whether it is held out.
"""
NUM_LAYERS = 2
NUM_STEPS = 600
CLEAN_SHARE = 0.6
LEARNING_RATE = 2e-3
WARMUP_STEPS = 50
MAX_REPEATED_SAMPLES = 1000
"""How many duplicate prompts in a row may be sampled before a task is assumed to have no new prompts left."""
TRAIN_SEED_OFFSET, TEST_SEED_OFFSET = 1_000_000, 2_000_000
"""Offsets added to the seed, so that training prompts, test prompts and supervised examples are independent."""

Digits = tuple[int, ...]
Steps = Callable[[Digits, random.Random, float], list[str]]
"""A function that maps (problem, RNG, error probability per step) to reasoning steps. The last step is the answer."""


# ---- Error models


def swapped(digits: Sequence[int], rng: random.Random, noise: float) -> str:
    """Write the digits as a string with simulated mistakes: neighbors swap with probability `noise`."""
    written = list(digits)
    for index in range(len(written) - 1):
        if rng.random() < noise:
            written[index], written[index + 1] = written[index + 1], written[index]
    return _row(written)


def off_by_one(digits: Sequence[int], rng: random.Random, noise: float) -> str:
    """Write the digits as a string with simulated mistakes: each is off by one with probability `noise`.

    Digits wrap around, so 9 can become 0.
    """
    return _row([(digit + (rng.choice((-1, 1)) if rng.random() < noise else 0)) % 10 for digit in digits])


def repeated(digits: Sequence[int], rng: random.Random, noise: float) -> str:
    """Write the digits as a string in which each is replaced by the previous one with probability `noise`."""
    written: list[int] = []
    for digit in digits:
        written.append(written[-1] if written and rng.random() < noise else digit)
    return _row(written)


def count_steps(digits: Digits, rng: random.Random, noise: float) -> list[str]:
    """Count how often the first digit occurs among the other digits, and return the running count after each digit.

    Each occurrence is overlooked with probability `noise`.
    """
    wanted, *row = digits
    return list(map(str, accumulate(int(digit == wanted and rng.random() >= noise) for digit in row)))


def maximum_steps(digits: Digits, rng: random.Random, noise: float) -> list[str]:
    """Return the running maximum. Each new maximum is missed with probability `noise`."""
    best, steps = digits[0], []
    for digit in digits[1:]:
        if digit > best and rng.random() >= noise:
            best = digit
        steps.append(str(best))
    return steps


def walk_steps(digits: Digits, rng: random.Random, noise: float) -> list[str]:
    """Solve a toy problem that moves a digit up and down (modulo 10), and return the digit after each move.

    To simulate mistakes, each move is off by one, up or down, with probability `noise`.
    """
    place, *moves = digits
    steps = []
    for index in moves:
        slip = rng.choice((-1, 1)) if rng.random() < noise else 0
        place = (place + (1, -1, 0)[index] + slip) % 10
        steps.append(str(place))
    return steps


# ---- The tasks


def uniform_digits(rng: random.Random, length: int) -> Digits:
    return tuple(rng.randint(0, 9) for _ in range(length))


def count_problem(rng: random.Random, length: int) -> Digits:
    """Sample a counting problem: the digit to count, followed by `length` digits to search.

    The correct count is uniformly distributed from 1 to `length`.
    """
    wanted, num_hits = rng.randint(0, 9), rng.randint(1, length)
    row = [wanted] * num_hits + [(wanted + rng.randint(1, 9)) % 10 for _ in range(length - num_hits)]
    rng.shuffle(row)
    return wanted, *row


def walk_problem(rng: random.Random, length: int) -> Digits:
    """Sample a toy problem that moves a digit up and down, and return the start digit followed by `length` moves.

    Each move is 0 for up, 1 for down or 2 for no change.
    """
    return rng.randint(0, 9), *(rng.randrange(3) for _ in range(length))


def _row(digits: Sequence[int]) -> str:
    return "".join(map(str, digits))


@dataclass(frozen=True, slots=True)
class Task:
    """A toy task on a sequence of digits. It defines the prompts and the mistakes that the base model makes."""

    summary: str
    """One-line description for the command's help."""
    lengths: tuple[int, ...]
    """Number of digits in a problem at each difficulty level."""
    noise: float
    """The probability of a mistake in each step of the worked solutions on which the base model is trained."""
    render: Callable[[Digits], str]
    """Formats a problem as a prompt."""
    steps: Steps
    draw: Callable[[random.Random, int], Digits] = uniform_digits
    """Samples a problem, given an RNG and the number of digits."""

    def trace(self, digits: Digits, rng: random.Random, noise: float) -> str:
        """Return a worked solution: the reasoning steps and a boxed answer. It is always correct if `noise` is 0."""
        *before, answer = self.steps(digits, rng, noise)
        return f"{''.join(before)}\\boxed{{{answer}}}"

    def answer(self, digits: Digits) -> str:
        """Return the correct answer to a problem."""
        return self.steps(digits, random.Random(0), 0.0)[-1]


def _single_step_task(
    word: str,
    summary: str,
    answer: Callable[[Digits], Sequence[int]],
    slip: Callable[..., str] = swapped,
    *,
    lengths: tuple[int, ...] = (5, 7),
    noise: float = 0.12,
) -> Task:
    """Define a toy task that turns one sequence of digits into another, without intermediate reasoning steps.

    `word` is the instruction that starts each prompt. `answer` computes the correct digits, and `slip` writes them as a
    string with random mistakes.
    """

    def steps(digits: Digits, rng: random.Random, noise: float) -> list[str]:
        return [slip(answer(digits), rng, noise)]

    return Task(summary, lengths, noise, lambda digits: f"{word}: {_row(digits)}.", steps)


def _pairs_swapped(digits: Digits) -> list[int]:
    return [digits[index ^ 1] if index ^ 1 < len(digits) else digits[index] for index in range(len(digits))]


TASKS = {
    "count": Task(
        "count a digit's occurrences; some are missed, so the majority is more often wrong on longer rows",
        (6, 8),
        0.3,
        lambda digits: f"Count {digits[0]}: {_row(digits[1:])}.",
        count_steps,
        count_problem,
    ),
    "maximum": Task(
        "largest digit of a row; larger ones are overlooked",
        (5, 8),
        0.35,
        lambda digits: f"Max: {_row(digits)}.",
        maximum_steps,
    ),
    "walk": Task(
        "step up and down on a ring of ten; moves go one too far, up or down alike",
        (6, 8),
        0.08,
        lambda digits: f"Walk {digits[0]}: {''.join('+-='[index] for index in digits[1:])}.",
        walk_steps,
        walk_problem,
    ),
    "reverse": _single_step_task(
        "Reverse", "write a row of digits backwards; neighbours are swapped", lambda row: row[::-1], lengths=(5, 7, 9)
    ),
    "sort": _single_step_task("Sort", "write a row of digits in order; neighbours are swapped", sorted, noise=0.15),
    "nines": _single_step_task(
        "Nines",
        "nines' complement of each digit; some are off by one",
        lambda row: [9 - digit for digit in row],
        off_by_one,
        noise=0.1,
    ),
    "gaps": _single_step_task(
        "Gaps",
        "absolute differences of neighbouring digits; some are off by one",
        lambda row: [abs(one - other) for one, other in pairwise(row)],
        off_by_one,
        lengths=(6, 8),
        noise=0.1,
    ),
    "turn": _single_step_task(
        "Turn", "rotate a row of digits left by two; neighbours are swapped", lambda row: (*row[2:], *row[:2])
    ),
    "pairs": _single_step_task(
        "Pairs", "swap the digits of each pair; neighbours are swapped once more", _pairs_swapped, lengths=(6, 8)
    ),
    "part": _single_step_task(
        "Part",
        "even digits first, then the odd ones; neighbours are swapped",
        lambda row: sorted(row, key=lambda digit: digit % 2),
    ),
    "sums": _single_step_task(
        "Sums", "running sums modulo 10; neighbours are swapped", lambda row: [one % 10 for one in accumulate(row)]
    ),
    "twice": _single_step_task(
        "Twice",
        "double each digit, modulo 10; some are written as the one before",
        lambda row: [digit * 2 % 10 for digit in row],
        repeated,
    ),
}


# ---- Prompts and model


def is_held_out(prompt: str) -> bool:
    """Return whether a prompt is in the test set. The result depends only on the prompt's text."""
    return hashlib.sha256(prompt.encode()).digest()[0] % HELD_OUT_SHARE == 0


def draw_problem(task: Task, level: int, rng: random.Random, *, held_out: bool) -> tuple[Digits, str]:
    """Sample a problem and return (its digits, its prompt).

    If `held_out` is true, the prompt belongs to the test set. Otherwise, it never does.
    """
    while True:
        digits = task.draw(rng, task.lengths[level])
        prompt = task.render(digits)
        if is_held_out(prompt) == held_out:
            return digits, prompt


def trace_drawer(task: Task, levels: Sequence[int]) -> DrawTrace:
    """Return a function that samples (prompt, worked solution) pairs for supervised training of the toy model.

    The function picks one of the difficulty `levels` uniformly and never returns a test prompt.
    """

    def draw(rng: random.Random, noise: float) -> tuple[str, str]:
        level = rng.choice(levels) if len(levels) > 1 else levels[0]
        digits, prompt = draw_problem(task, level, rng, held_out=False)
        return prompt, task.trace(digits, rng, noise)

    return draw


def distinct_problems(task: Task, level: int, size: int, seed: int, *, held_out: bool) -> list[tuple[str, str]]:
    """Sample `size` distinct (prompt, answer) pairs. Raises DataError if the task has too few prompts."""
    rng = random.Random(seed)
    answers: dict[str, str] = {}
    num_repeated = 0
    while len(answers) < size:
        digits, prompt = draw_problem(task, level, rng, held_out=held_out)
        num_repeated = num_repeated + 1 if prompt in answers else 0
        if num_repeated > MAX_REPEATED_SAMPLES:
            kind = "held-out" if held_out else "training"
            raise DataError(
                f"{size} {kind} prompts requested, but this level has only about {len(answers)}; request fewer "
                "prompts, or choose a higher difficulty with --level"
            )
        answers[prompt] = task.answer(digits)
    return list(answers.items())


def parse_args(argv: Sequence[str] | None = None) -> argparse.Namespace:
    tasks = "\n".join(f"  {name:9} {task.summary}" for name, task in TASKS.items())
    parser = argparse.ArgumentParser(
        prog="python -m quorum.data.prepare.miniatures",
        description=f"Create a toy base model and its prompts.\n\ntasks:\n{tasks}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("task", choices=list(TASKS))
    add_options(parser, batch_size=64)
    parser.add_argument("--level", type=int, default=0, help="difficulty level, which sets the number of digits")
    parser.add_argument(
        "--every-level",
        action="store_true",
        help="train one model on all levels and write each level's prompts to level-N",
    )
    parser.add_argument(
        "--noise", type=float, help="error probability per step in the traces; the default depends on the task"
    )
    parser.add_argument(
        "--steps", type=int, default=NUM_STEPS, help="supervised training steps; 0 writes only the prompts"
    )
    parser.add_argument("--train-prompts", type=int, default=2048)
    parser.add_argument("--test-prompts", type=int, default=256)
    args = parser.parse_args(argv)
    num_levels = len(TASKS[args.task].lengths)
    if not 0 <= args.level < num_levels:
        parser.error(f"--level {args.level} is out of range: the task {args.task} has levels 0 to {num_levels - 1}")
    if args.noise is not None and not 0 <= args.noise < 1:
        parser.error(f"--noise {args.noise:g}: expected a probability of at least 0 and below 1")
    return args


def main(argv: Sequence[str] | None = None) -> None:
    args = parse_args(argv)
    task = TASKS[args.task]
    levels = list(range(len(task.lengths))) if args.every_level else [args.level]
    sets = (("train", args.train_prompts, TRAIN_SEED_OFFSET), ("test", args.test_prompts, TEST_SEED_OFFSET))
    for level in levels:
        folder = args.out / f"level-{level}" if args.every_level else args.out
        source = f"{args.task}-{level}" if args.every_level else args.task
        for name, size, offset in sets:
            problems = distinct_problems(task, level, size, args.seed + offset, held_out=name == "test")
            keys = content_keys([prompt for prompt, _ in problems])
            examples = [Example(key, prompt, source, gold) for key, (prompt, gold) in zip(keys, problems, strict=True)]
            write_prepared(folder / f"{name}.parquet", examples, {"task": source})
    if args.steps:
        noise = task.noise if args.noise is None else args.noise
        stage = Stage(args.steps, LEARNING_RATE, noise, clean_share=CLEAN_SHARE, warmup_steps=WARMUP_STEPS)
        seed = args.seed + TEST_SEED_OFFSET
        measured = distinct_problems(task, args.level, args.eval_prompts, seed, held_out=True)
        make_model(args, args.out / "base", trace_drawer(task, levels), [stage], measured, num_layers=NUM_LAYERS)


if __name__ == "__main__":
    main()
