"""Train the base model of the preset `demo`, which has 0.75 M parameters and adds five numbers unreliably.

    python -m quorum.data.prepare.demo OUT_DIR [--seed 0]

A Llama-style model with a custom tokenizer learns running totals by supervised learning, for example `Calculate 4 + 7 +
9 + 2 + 10.` -> `11, 20, 22, \\boxed{32}`. It trains first on correct traces, then on traces in which each total is
wrong with some probability. The errors are symmetric, so about two in three samples are correct, while the majority of
16 is almost always correct. Self-training can close that gap. The demo's held-out prompts never occur in the training
traces.
"""

from __future__ import annotations

import argparse
import random
from collections.abc import Sequence

from quorum.configs.load import load_config

from ..sources.reasoning_gym_source import generate_rows
from .tiny_model import Stage, add_options, make_model

ERRORS = (-10, -2, -1, 1, 2, 10)
"""The amounts that can be added to a correct running total to simulate an arithmetic mistake."""
NUM_TERMS, MAX_TERM = 5, 10
"""Number of terms and largest term in the demo's prompts. reasoning-gym samples "one-digit" terms from [0, 10]."""
SKEWED_SHARE = 0.5
"""Fraction of the training examples that are biased toward a very large or very small sum.

To get a large sum, each number to add is sampled twice and the larger value is kept. To get a small sum, the smaller
value is kept.
"""
STAGES = (
    Stage(num_steps=1500, learning_rate=2e-3, noise=0.1, clean_share=0.5),
    Stage(num_steps=400, learning_rate=1e-3, noise=0.085),
)


def render_prompt(terms: Sequence[int]) -> str:
    """Format an addition prompt exactly as reasoning-gym does."""
    return f"Calculate {' + '.join(map(str, terms))}."


def noisy_trace(terms: Sequence[int], rng: random.Random, noise: float) -> str:
    """Return the running totals of `terms` with the last one boxed. Each total is wrong with probability `noise`.

    An error propagates to later totals, so it resembles an arithmetic slip.
    """
    total, totals = terms[0], []
    for term in terms[1:]:
        total += term
        if rng.random() < noise:
            total += rng.choice([error for error in ERRORS if total + error >= 0])
        totals.append(str(total))
    return ", ".join((*totals[:-1], f"\\boxed{{{totals[-1]}}}"))


def sample_terms(rng: random.Random, held_out: frozenset[str]) -> list[int]:
    """Sample the numbers to add in a training prompt, avoiding the `held_out` prompts.

    Very large and very small sums are oversampled, because uniform sampling rarely gives them. Without enough such
    examples, the model would only guess these sums, and self-training would reinforce one wrong guess for all of them.
    """
    while True:
        skew = rng.random()
        choose, of = (max if skew < SKEWED_SHARE / 2 else min), 2 if skew < SKEWED_SHARE else 1
        terms = [choose(rng.randint(0, MAX_TERM) for _ in range(of)) for _ in range(NUM_TERMS)]
        if render_prompt(terms) not in held_out:
            return terms


def held_out_rows() -> list[tuple[str, str]]:
    """Return the (prompt, answer) pairs on which the preset `demo` evaluates."""
    [source] = load_config("demo").evaluation.data
    return [(row["question"], row["answer"]) for row in generate_rows(source)]


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m quorum.data.prepare.demo", description="Train the base model of the preset `demo`."
    )
    add_options(parser, batch_size=128)
    options = parser.parse_args(argv)
    rows = held_out_rows()
    held_out = frozenset(question for question, _ in rows)

    def draw(rng: random.Random, noise: float) -> tuple[str, str]:
        terms = sample_terms(rng, held_out)
        return render_prompt(terms), noisy_trace(terms, rng, noise)

    make_model(options, options.out, draw, STAGES, rows[: options.eval_prompts])


if __name__ == "__main__":
    main()
