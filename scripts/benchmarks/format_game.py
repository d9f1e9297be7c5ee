"""Show how a faulty answer extractor makes self-training reward a format instead of correct answers.

Run it as `python -m scripts.benchmarks.format_game`.

The script trains a model with 0.5M parameters to add two digits. Initially, a third of its answers are wrong, and it
wraps half of its answers in a Markdown code fence. The legacy extractor `final_answer_1` mistakes the fence's backticks
for the answer. All fenced completions therefore vote for the same "answer", whether their sums are right or wrong.
"""

from __future__ import annotations

import json
import random
import re
import tempfile
from pathlib import Path

from quorum import read_groups, train
from quorum.benchmarks.results import BenchResult
from quorum.data.prepare import tiny_model

STEPS = 16
WRONG = 0.35
FENCE = "```"


def main() -> None:
    """Train a toy model with each answer extractor, and print how often it is correct and uses a code fence."""
    with tempfile.TemporaryDirectory(prefix="quorum-bench-") as scratch:
        root = Path(scratch)
        _make_model(root / "base")
        problems = [(a, b) for a in range(10) for b in range(10)]
        rows = [{"prompt": _prompt(a, b), "answer": str(a + b)} for a, b in problems]
        (root / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        figures: dict[str, float] = {}
        for reader in ("final_answer_1", "final_answer"):
            for when, (fenced, right) in zip(("before", "after"), _run(root, reader), strict=True):
                figures |= {f"{reader}_fenced_{when}": fenced, f"{reader}_right_{when}": right}
        print(BenchResult("format_game", figures, seed=0, repeats=1))


def _prompt(a: int, b: int) -> str:
    return f"Calculate {a} + {b}."


def _make_model(path: Path) -> None:
    import torch

    torch.manual_seed(0)
    tokenizer = tiny_model.build_tokenizer()
    model = tiny_model.build_model(tokenizer, num_layers=2)

    def draw(rng: random.Random, noise: float) -> tuple[str, str]:
        a, b = rng.randrange(10), rng.randrange(10)
        answer = a + b + (rng.choice([-2, -1, 1, 2]) if rng.random() < noise else 0)
        fenced = rng.random() < 0.5
        return _prompt(a, b), f"Answer:\n{FENCE}\n{answer}\n{FENCE}" if fenced else f"Answer: {answer}"

    stage = tiny_model.Stage(num_steps=350, learning_rate=2e-3, noise=WRONG, clean_share=0.5)
    tiny_model.train(model, tokenizer, draw, stage, random.Random(0), size=128)
    model.save_pretrained(path)
    tokenizer.save_pretrained(path)


def _run(root: Path, reader: str) -> list[tuple[float, float]]:
    """Train with the answer extractor named `reader`, and return measurements of the first and the last step.

    Each measurement is (fraction of answers in a Markdown code fence, fraction of correct answers).
    """
    run = root / reader
    train(
        "demo",
        [
            *(f"run.dir={run}", f"run.num_steps={STEPS}", f"model.path={root / 'base'}", "evaluation.data=[]"),
            *(f"data.train=[{{path: {root / 'prompts.jsonl'}}}]", f"voting.extractor={reader}"),
            *("rollout.num_samplers=1", "learner.num_ranks=1", "rollout.prompts_per_step=32"),
            *("learner.learning_rate=3e-4", "report.audit=false"),
        ],
        live=False,
    )
    found = []
    for step in (0, STEPS - 1):
        groups = read_groups(run, step=step).to_pylist()
        sums = [sum(map(int, re.findall("[0-9]+", group["prompt_text"]))) for group in groups]
        texts = [
            (made["text"], total) for group, total in zip(groups, sums, strict=True) for made in group["completions"]
        ]
        right = [text.strip("Answer:` \n") == str(total) for text, total in texts]
        found.append((sum(FENCE in text for text, _ in texts) / len(texts), sum(right) / len(texts)))
    return found


if __name__ == "__main__":
    main()
