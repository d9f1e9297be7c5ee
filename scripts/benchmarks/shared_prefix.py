"""Time updates of SmolLM2-135M-Instruct on prompts that share their first 2,000 tokens.

    python -m scripts.benchmarks.shared_prefix

The same rank takes three kinds of update in turn. They compute the prefix once per micro-batch, once per group and once
per completion. The learning rate is 0, so their gradient norms should agree up to rounding.
"""

from __future__ import annotations

import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
from transformers import AutoTokenizer

from quorum.bench.components.pipeline_natural import MODEL, word_problems
from quorum.bench.harness import learner_config, sampler_dtype
from quorum.bench.models import make_group, make_receipt
from quorum.bench.results import BenchResult
from quorum.learner.batching import plan_step
from quorum.learner.rank import Rank, RankSettings
from quorum.orchestration.cluster.diagnostics import usable_cores
from quorum.types import TrainingBatch

PREFIX_TOKENS, QUESTION_TOKENS, ANSWER_TOKENS = 2000, 50, 20
PROMPTS, COMPLETIONS = 4, 2


def make_batch() -> TrainingBatch:
    """Cut the prefix, the questions and the answers from a text of word problems."""
    tokens = iter(AutoTokenizer.from_pretrained(MODEL).encode(" ".join(word_problems(100, seed=0))))
    take = partial(np.fromiter, tokens, np.int32)
    prefix, groups = take(PREFIX_TOKENS), []
    for number in range(PROMPTS):
        prompt, answers = np.r_[prefix, take(QUESTION_TOKENS)], [take(ANSWER_TOKENS) for _ in range(COMPLETIONS)]
        groups.append(make_group(number, [""] * COMPLETIONS, answers, prompt))
    rewards = np.eye(COMPLETIONS, dtype=np.float32)[0]
    receipts = tuple(make_receipt(group, rewards) for group in groups)
    return TrainingBatch(step=0, branch=0, groups=tuple(groups), receipts=receipts)


def main() -> None:
    config = learner_config(Path(MODEL), cores=usable_cores(), precision=sampler_dtype("cpu"), learning_rate=0)
    rank, batch = Rank(RankSettings(config, 0, "cpu")), make_batch()
    rank.start(*rank.open_rendezvous())
    unrelated = replace(batch, receipts=tuple(replace(one, prompt_hashes=()) for one in batch.receipts))
    plans = {
        "per_micro_batch": plan_step(batch, config),
        "per_group": plan_step(unrelated, config),
        "per_completion": plan_step(batch, config, may_share=False),
    }

    def update(name: str) -> tuple[float, float]:
        began = time.monotonic()
        sums = rank.step(plans[name][0], dict(enumerate(batch.groups)))
        return time.monotonic() - began, sums.grad_norm

    update("per_micro_batch")  # The first update also allocates memory.
    figures = {}
    for name in plans:
        figures[f"{name}_seconds"], figures[f"{name}_grad_norm"] = update(name)
    sys.stdout.write(f"{BenchResult('shared-prefix', figures, seed=0, repeats=1)}\n")


if __name__ == "__main__":
    main()
