"""`quorum bench learn`: one optimizer step of our learner beside one of TRL's GRPO trainer, on the same tensors.

Prompts of 12 tokens; "spread": 16 completions per prompt, of 77 tokens in the mean and at most 192; "short": of 4 to
30. Each side is a process of its own with all cores, float32. TRL's micro-batch is the fastest of a few at 3 M
parameters, and the gradient's norm is compared, so that both have done the same work. The bound is 6 x parameters x
tokens over the rate of (tokens x hidden) @ (hidden x 4 hidden), measured before every pair; tokens are those of prompts
and completions, a prompt's for each of its completions although ours may compute it once, without padding. Peak memory
is how far a side's resident memory grows from before its model is loaded.
"""

from __future__ import annotations

import statistics
import time
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from quorum.benchmarks.harness import PeakMemory, Side, in_turns, learner_config, next_order, report_progress
from quorum.benchmarks.models import Work, save_model, small
from quorum.benchmarks.results import Figures, Median
from quorum.benchmarks.trl_side import TrlWork, serve_trl
from quorum.configs.schema import RunConfig
from quorum.errors import StageError
from quorum.learner.plan import StepOrders, plan_step
from quorum.learner.rank import Rank, RankSettings
from quorum.orchestration.cluster.machine import usable_cores
from quorum.orchestration.planning.shape import Sizes, make_shape
from quorum.types import RolloutGroup

LEARNING_RATE = 1e-6
SAME_NORM = 1e-3
"""Largest relative difference of the two sides' gradient norms in the first step."""
RATE_TOKENS, RATE_SECONDS = 2048, 0.3
CASES = {
    "3m": (small(256, 4), Work(32, 16)),
    "3m_short": (small(256, 4), Work(32, 16, is_short=True)),
    "1m": (small(128, 5), Work(16, 16)),
    "10m": (small(384, 6), Work(4, 16)),
    "50m": (small(640, 10), Work(1, 16)),
}
"""The first two are the whole workload; the others take fewer prompts, so that they end in time. That costs the larger
models some of their share: the optimizer's pass over all weights is spread over fewer tokens."""


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Measure."""
    values: dict[str, object] = {}
    rows: tuple[int, ...] = (8, 16, 32, 64)
    for name, (sizes, work) in CASES.items():
        report_progress(f"case {name}: starting Quorum's learner and TRL's trainer")
        found = _measure(root / name, sizes, replace(work, seed=seed), repeats, rows)
        report_progress(f"case {name}: " + ", ".join(f"{figure} {value:,.4g}" for figure, value in found.items()))
        values |= {f"{figure}_{name}": value for figure, value in found.items()}
        rows = (int(found["trl_rows"]),)
    return {"over_trl": values["over_trl_3m"], "over_trl_short": values["over_trl_3m_short"], **values}


def _measure(root: Path, sizes: Sizes, work: Work, repeats: int, rows: tuple[int, ...]) -> dict[str, float]:
    candidates = {str(count): {"rows": count} for count in rows}
    model = save_model(root, sizes, seed=work.seed)
    trl_work = TrlWork(str(model), work.prompts, work.k, LEARNING_RATE, given=work)
    few = replace(trl_work, prompts=4, given=replace(work, prompts=4))
    with Side("TRL", serve_trl, trl_work, candidates, few) as trl, Side("our learner", serve_ours, model, work) as ours:
        trl_rows, _ = trl.answer()
        norms = ours.ask()["grad_norm"], trl.ask()["grad_norm"]
        if abs(norms[0] - norms[1]) > SAME_NORM * norms[1]:
            raise StageError(
                f"{root.name}: the gradient's norm is {norms[0]:.6g} here and {norms[1]:.6g} with TRL, on the same "
                "tensors: they do not compute the same step, so their times must not be compared"
            )
        steps = in_turns(repeats, lambda: matmul_rate(sizes["hidden_size"]), ours.ask, trl.ask, warm_up=0)
    tokens = work.num_tokens()
    operations = 6 * make_shape(root.name, sizes).num_active * tokens
    return {
        "over_trl": Median(theirs["seconds"] / mine["seconds"] for _, mine, theirs in steps),
        "share_of_bound": Median(operations / rate / mine["seconds"] for rate, mine, _ in steps),
        "tokens_per_second": Median(tokens / mine["seconds"] for _, mine, _ in steps),
        "trl_tokens_per_second": Median(tokens / theirs["seconds"] for _, _, theirs in steps),
        "peak_mib": steps[-1][1]["peak_mib"],
        "trl_peak_mib": steps[-1][2]["peak_mib"],
        "trl_rows": int(trl_rows),
    }


def serve_ours(pipe: Connection, model: Path, work: Work) -> None:
    """One rank of the learner as a run has it: a step per order."""

    class MeasuredRank(Rank):
        def _report(self, phase: str) -> None:
            if phase == "loading":  # everything is imported, nothing of the model is there yet
                self.memory = PeakMemory()
            super()._report(phase)

    config = learner_config(model, cores=usable_cores(), precision="float32", learning_rate=LEARNING_RATE)
    rank, orders, groups = open_rank(config, work, "cpu", MeasuredRank)
    while True:
        next_order(pipe)
        began = time.perf_counter()
        sums = rank.step(orders, groups)
        seconds = time.perf_counter() - began
        pipe.send({"seconds": seconds, "grad_norm": sums.grad_norm, "peak_mib": rank.memory.mib()})


def open_rank(
    config: RunConfig, work: Work, device: str, kind: type[Rank] = Rank
) -> tuple[Any, StepOrders, dict[int, RolloutGroup]]:
    """The only rank of a learner, started without Ray, and what it is to be called with for a step."""
    rank = kind(RankSettings(config, 0, device))
    rank.start(*rank.open_rendezvous())
    batch = work.batch()
    [orders] = plan_step(batch, config, device)
    return rank, orders, dict(enumerate(batch.groups))


def matmul_rate(hidden: int) -> float:
    """Operations per second of (2048 x hidden) @ (hidden x 4 hidden) in float32: median over 0.3 s."""
    import torch

    torch.set_num_threads(usable_cores())
    a, b = torch.randn(RATE_TOKENS, hidden), torch.randn(hidden, 4 * hidden)
    out = torch.empty(RATE_TOKENS, 4 * hidden)
    times: list[float] = []
    end = time.perf_counter() + RATE_SECONDS
    while time.perf_counter() < end or len(times) < 5:
        began = time.perf_counter()
        torch.mm(a, b, out=out)
        times.append(time.perf_counter() - began)
    return 8 * RATE_TOKENS * hidden**2 / statistics.median(times)
