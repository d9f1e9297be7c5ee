"""Train the toy model of `make demo`, which usually guesses a sum and only sometimes works it out.

    python -m quorum.data.prepare.guessing OUT_DIR [--seed 0]

Training starts from the model of `data.prepare.demo`, which adds five numbers through running totals. Most of the new
training examples replace those totals with a nearby number, so greedy decoding guesses. The model is built to leave
this room for self-training: its guesses scatter, while its worked solutions agree.
"""

from __future__ import annotations

import argparse
import random
from collections.abc import Sequence
from pathlib import Path

from .demo import held_out_rows, noisy_trace, render_prompt, sample_terms
from .tiny_model import Stage, add_options, make_model

WORKED_SHARE = 0.3
"""The fraction of the training examples that are worked solutions. The others are guesses."""
MAX_GUESS_ERROR = 7
STAGE = Stage(num_steps=250, learning_rate=5e-4, noise=0.0, warmup_steps=20)
START = Path(__file__).parents[1] / "demo" / "base"


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m quorum.data.prepare.guessing", description="Train the toy model of `make demo`."
    )
    add_options(parser, batch_size=64)
    options = parser.parse_args(argv)
    rows = held_out_rows()
    held_out = frozenset(question for question, _ in rows)

    def draw(rng: random.Random, noise: float) -> tuple[str, str]:
        terms = sample_terms(rng, held_out)
        guess = max(0, sum(terms) + rng.randint(-MAX_GUESS_ERROR, MAX_GUESS_ERROR))
        solution = noisy_trace(terms, rng, noise) if rng.random() < WORKED_SHARE else f"\\boxed{{{guess}}}"
        return render_prompt(terms), solution

    make_model(options, options.out, draw, [STAGE], rows[: options.eval_prompts], start=START)


if __name__ == "__main__":
    main()
