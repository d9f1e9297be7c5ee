"""`quorum bench learn`: compare the speed of Quorum's learner and TRL's GRPO trainer on the same batch.

Each trainer runs in a separate process, in float32 and with all cores. Prompts have 12 tokens and 16 completions each.
TRL uses the fastest of several micro-batch sizes, chosen on the 3M-parameter model. The gradient norms must agree,
which shows that both trainers do the same work.

The reported `share_of_bound` is the ideal step time divided by Quorum's step time, so higher is better. The ideal step
performs 6 x parameters x tokens FLOPs, at the speed that this machine reaches in a plain matrix multiplication. In that
formula, a prompt's tokens count once for each completion, even if Quorum processes the prompt only once.

Peak memory is the growth of resident memory since just before the model was loaded.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from quorum.configs.schema import RunConfig
from quorum.learner.batching import RankBatchPlan, plan_step
from quorum.learner.micro_batches import Row
from quorum.learner.rank import Rank, RankSettings
from quorum.orchestration.cluster.diagnostics import usable_cores
from quorum.orchestration.planning.shape import Sizes, make_shape

from ...errors import StageError
from ...types import RolloutGroup
from ..harness import BenchProcess, PeakMemory, learner_config, next_request, report_progress, run_alternating
from ..models import SyntheticBatch, save_model, small
from ..results import Figures, Median
from .trl_side import TrlWork, serve_trl

LEARNING_RATE = 1e-6
SAME_NORM = 1e-3
"""The largest accepted relative difference between the two trainers' gradient norms in the first step."""
RATE_TOKENS, RATE_SECONDS = 2048, 0.3
CASES = {
    "3m": (small(256, 4), SyntheticBatch(32, 16)),
    "3m_short": (small(256, 4), SyntheticBatch(32, 16, is_short=True)),
    "1m": (small(128, 5), SyntheticBatch(16, 16)),
    "10m": (small(384, 6), SyntheticBatch(4, 16)),
    "50m": (small(640, 10), SyntheticBatch(1, 16)),
}
"""The model size and the synthetic batch of each benchmark case, by name.

Completions average 77 tokens, except in the case `3m_short`, where they have 4 to 30 tokens.

Cases whose names do not start with `3m` use fewer prompts, to save time. They look less efficient, because the
optimizer's fixed cost is spread over fewer tokens.
"""


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Time an optimizer step of Quorum and of TRL for several model sizes, and return the measurements by name."""
    values: dict[str, object] = {}
    rows: tuple[int, ...] = (8, 16, 32, 64)
    for name, (sizes, work) in CASES.items():
        report_progress(f"case {name}: starting Quorum's learner and TRL's trainer")
        found = _measure(root / name, sizes, replace(work, seed=seed), repeats, rows)
        report_progress(f"case {name}: " + ", ".join(f"{figure} {value:,.4g}" for figure, value in found.items()))
        values |= {f"{figure}_{name}": value for figure, value in found.items()}
        rows = (int(found["trl_rows"]),)
    return {"over_trl": values["over_trl_3m"], "over_trl_short": values["over_trl_3m_short"], **values}


def _measure(root: Path, sizes: Sizes, work: SyntheticBatch, repeats: int, rows: tuple[int, ...]) -> dict[str, float]:
    candidates = {str(count): {"rows": count} for count in rows}
    model = save_model(root, sizes, seed=work.seed)
    trl_work = TrlWork(str(model), work.prompts, work.k, LEARNING_RATE, given=work)
    few = replace(trl_work, prompts=4, given=replace(work, prompts=4))
    with (
        BenchProcess("TRL", serve_trl, trl_work, candidates, few) as trl,
        BenchProcess("Quorum's learner", serve_quorum, model, work) as ours,
    ):
        trl_rows, _ = trl.wait_for_reply()
        norms = ours.ask()["grad_norm"], trl.ask()["grad_norm"]
        if abs(norms[0] - norms[1]) > SAME_NORM * norms[1]:
            raise StageError(
                f"Quorum and TRL computed different gradients in the benchmark case '{root.name}', so their times "
                f"cannot be compared. The gradient norm is {norms[0]:.6g} with Quorum and {norms[1]:.6g} with TRL. "
                "Check the installed versions with `quorum doctor`."
            )
        steps = run_alternating(repeats, lambda: matmul_rate(sizes["hidden_size"]), ours.ask, trl.ask, warm_up=0)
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


def serve_quorum(pipe: Connection, model: Path, work: SyntheticBatch) -> None:
    """Run a single rank of Quorum's learner, taking one optimizer step per request."""

    class MeasuredRank(Rank):
        def _report(self, phase: str) -> None:
            if phase == "loading":  # All libraries are imported, and the model is not loaded yet.
                self.memory = PeakMemory()
            super()._report(phase)

    config = learner_config(model, cores=usable_cores(), precision="float32", learning_rate=LEARNING_RATE)
    rank, orders, groups = open_rank(config, work, "cpu", MeasuredRank)
    while True:
        next_request(pipe)
        began = time.perf_counter()
        sums = rank.step(orders, groups)
        seconds = time.perf_counter() - began
        pipe.send({"seconds": seconds, "grad_norm": sums.grad_norm, "peak_mib": rank.memory.mib()})


def open_rank(
    config: RunConfig, work: SyntheticBatch, device: str, kind: type[Rank] = Rank
) -> tuple[Any, RankBatchPlan, dict[int, RolloutGroup]]:
    """Start one learner rank in this process, without Ray, and prepare the synthetic batch `work` for it.

    Returns:
        A tuple (rank, plan, groups). Call `rank.step(plan, groups)` to train on the batch. `plan` lists the
            micro-batches, and `groups` holds each prompt's completions.
    """
    rank = kind(RankSettings(config, 0, device))
    rank.start(*rank.open_rendezvous())
    batch = work.batch()
    [orders] = plan_step(batch, config, device)
    return rank, orders, dict(enumerate(batch.groups))


class TimedStep(NamedTuple):
    """The duration of one learner step, and the sequences that the step trained on."""

    seconds: float
    micro_batches: list[tuple[Row, ...]]

    @property
    def tokens_per_second(self) -> float:
        return sum(row.num_tokens for part in self.micro_batches for row in part) / self.seconds


def time_steps(rank: Rank, work: SyntheticBatch) -> Iterator[TimedStep]:
    """Train one step on a variant of `work` for each item that the caller takes, and yield the step's duration.

    In a real run, nearly every micro-batch has a new length. Repeating one batch would hide the cost of a kernel that
    is compiled for each length. The completions therefore start at `work.tokens` tokens, and each one is one token
    shorter than the one before it, also from one step to the next.
    """
    count = work.prompts * work.k
    for tokens in range(work.tokens, count - 1, -count):
        yield time_step(rank, replace(work, tokens=tokens, is_descending=True))


def time_step(rank: Rank, work: SyntheticBatch) -> TimedStep:
    """Train one step on `work`, and return its duration."""
    batch = work.batch()
    [plan], groups = plan_step(batch, rank.settings.config, rank.settings.device), dict(enumerate(batch.groups))
    began = time.perf_counter()
    rank.step(plan, groups)  # The result is copied to the host, so the device has finished.
    seconds = time.perf_counter() - began
    return TimedStep(seconds, [part for share in plan.updates for part in share.micro_batches])


def matmul_rate(hidden: int, precision: str = "float32") -> float:
    """Measure this machine's FLOP/s on a matrix product like that of a transformer's MLP layer.

    The matrices have the shapes [2048, hidden] and [hidden, 4 * hidden]. The result is the median of several timings.
    """
    import torch

    torch.set_num_threads(usable_cores())
    dtype = getattr(torch, precision)
    a, b = torch.randn(RATE_TOKENS, hidden, dtype=dtype), torch.randn(hidden, 4 * hidden, dtype=dtype)
    out = a.new_empty(RATE_TOKENS, 4 * hidden)
    times: list[float] = []
    end = time.perf_counter() + RATE_SECONDS
    while time.perf_counter() < end or len(times) < 5:
        began = time.perf_counter()
        torch.mm(a, b, out=out)
        times.append(time.perf_counter() - began)
    return 8 * RATE_TOKENS * hidden**2 / statistics.median(times)
