"""`quorum plan --check`: compare the planner's memory estimates with real learner ranks on this machine.

Two amounts are measured on each rank:

- The memory held between steps is the total size of the rank's tensors. Tensors that share storage count once.
- The peak additional memory during a step is computed from the allocations and releases that torch's profiler records.

Both amounts cover only tensors, so imported libraries and memory fragmentation do not affect them.

The profiler misses a release in another thread, which inflates the peak. On a busy machine, Gloo's thread sometimes
drops the last reference to a gradient buffer. The check detects such a step and measures another one.
"""

from __future__ import annotations

import gc
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Connection
from typing import Any

from quorum.errors import ResourceError
from quorum.learner.batching import MIN_BUCKET_ELEMENTS, plan_step
from quorum.learner.micro_batches import MicroBatch, computed_tokens
from quorum.learner.rank import Rank, RankSettings
from quorum.orchestration.planning.memory import BUCKETS, MicroBatchSize, learner_memory
from quorum.orchestration.planning.shape import Sizes, make_shape
from quorum.types import RolloutGroup
from quorum.utils.result_line import result_line

from .harness import BenchProcess, folder, learner_config, next_request
from .models import MAX_COMPLETION_TOKENS, SyntheticBatch, save_model, small

MIB = 2**20
MAX_MEASURED_STEPS = 10
MAX_MISSED_SHARE = 0.01
"""A measurement is valid if the releases that the profiler missed are at most this fraction of the peak."""


@dataclass(frozen=True, slots=True)
class Case:
    """A model size and the learner settings with which two ranks train it."""

    name: str
    learner: Mapping[str, Any]
    sizes: Sizes = field(default_factory=lambda: small(256, 4))
    work: SyntheticBatch = SyntheticBatch(8, 8)
    tokens: int = 1024
    """The maximum number of tokens in a micro-batch."""


_FEW: dict[str, Any] = {"work": SyntheticBatch(4, 8), "tokens": 512}
CASES = (
    Case("ZeRO-0", {"zero_stage": 0}),
    Case("ZeRO-2", {"zero_stage": 2}),
    Case("ZeRO-2, 512 x 6", {"zero_stage": 2}, small(512, 6), **_FEW),
    Case("ZeRO-2, vocabulary 8192", {"zero_stage": 2}, small(128, 2, 8192)),
    Case("ZeRO-2, vocabulary 65536", {"zero_stage": 2}, small(128, 2, 65536), SyntheticBatch(4, 8)),
    Case("ZeRO-1, checkpointing", {"zero_stage": 1, "gradient_checkpointing": True}),
    Case("ZeRO-2, offload optimizer", {"zero_stage": 2, "offload": "optimizer"}),
    Case("ZeRO-3, offload all", {"zero_stage": 3, "offload": "all"}),
    Case("ZeRO-0, bfloat16", {"zero_stage": 0, "precision": "bfloat16"}, **_FEW),
    Case("ZeRO-2, bfloat16", {"zero_stage": 2, "precision": "bfloat16"}, **_FEW),
    Case(
        "ZeRO-3, bfloat16, checkpointing",
        {"zero_stage": 3, "gradient_checkpointing": True, "precision": "bfloat16"},
        **_FEW,
    ),
)


@dataclass(frozen=True, slots=True)
class Measured:
    """The measured memory of one rank, in bytes."""

    held: int
    """The memory that stays allocated between steps."""
    peak: int
    """The highest memory use during a step, including the memory that stays allocated between steps."""
    buckets: int
    """The size of the buffers that DeepSpeed uses to reduce gradients across ranks.

    The comparison with the planner excludes these buffers. In a small model they are so large that they would hide an
    error in the rest of the estimate.
    """
    missed: int = 0
    """The memory whose release the profiler did not record. `peak` can be too high by this amount."""


def run_check(seed: int) -> str:
    """Print the predicted and the measured memory of every case, and return a summary line of JSON.

    The line starts with RESULT. Its field `memory_error` is the largest relative error of any prediction.
    """
    errors = []
    for case in CASES:
        predicted, measured = compare(case, seed)
        errors.append(predicted / measured.peak - 1)
        print(
            f"{case.name}: predicted {predicted / MIB:.1f} MiB, measured {measured.peak / MIB:.1f} MiB "
            f"({100 * errors[-1]:+.1f}%), {measured.held / MIB:.1f} MiB between steps",
            flush=True,
        )
    return result_line("plan", {"memory_error": max(map(abs, errors)), "num_cases": len(errors)}, seed=seed, repeats=1)


def compare(case: Case, seed: int) -> tuple[float, Measured]:
    """Predict and measure a learner rank's memory for one model size and set of learner settings.

    Return (predicted peak in bytes, measurement of the rank that used the most memory).
    """
    with folder() as root, ExitStack() as stack:
        learner = {"num_ranks": 2, "precision": "float32", "max_tokens_per_micro_batch": case.tokens, **case.learner}
        rollout = {"dtype": "float32", "max_completion_tokens": MAX_COMPLETION_TOKENS}
        config = learner_config(save_model(root / "model", case.sizes), rollout=rollout, **learner)
        batch = replace(case.work, seed=seed).batch()
        planned = plan_step(batch, config)
        settings = [RankSettings(config, rank, "cpu") for rank in range(2)]
        ranks = [stack.enter_context(BenchProcess(f"learner rank {one.rank}", serve_rank, one)) for one in settings]

        def call(method: str, *arguments: Sequence[Any]) -> list[Any]:
            """Call a method on all ranks at once, with one tuple of arguments per rank."""
            for rank, given in zip(ranks, arguments, strict=True):
                rank.send_request((method, given))
            return [rank.wait_for_reply() for rank in ranks]

        meeting = ranks[0].ask(("open_rendezvous", ()))
        call("start", meeting, meeting)
        each = [(orders, dict(enumerate(batch.groups))) for orders in planned]
        call("step", *each)  # The first step allocates the optimizer state.
        worst = largest_valid(lambda: call("measured_step", *each))
    shape = make_shape(case.name, case.sizes)
    parts = [part for orders in planned for share in orders.updates for part in share.micro_batches if part]
    memory = (learner_memory(config, shape, on_gpu=False, load=_load(part)) for part in parts)
    return max(one.without(BUCKETS).peak("device", "host") for one in memory), worst


def largest_valid(measure_step: Callable[[], Sequence[Measured]]) -> Measured:
    """Measure steps until every rank has a valid measurement, and return the one with the highest peak."""
    valid: dict[int, Measured] = {}
    for _ in range(MAX_MEASURED_STEPS):
        by_rank = measure_step()
        valid |= {rank: one for rank, one in enumerate(by_rank) if one.missed <= MAX_MISSED_SHARE * one.peak}
        if len(valid) == len(by_rank):
            return max(valid.values(), key=lambda one: one.peak)
    raise ResourceError(
        f"Cannot measure a rank's peak memory: torch's profiler missed releases in all {MAX_MEASURED_STEPS} steps. "
        "Run `quorum plan --check` on an idle machine."
    )


def serve_rank(pipe: Connection, settings: RankSettings) -> None:
    """Run one rank in this process, executing the (method, arguments) requests that arrive through `pipe`."""
    rank = MeasuredRank(settings)
    while True:
        method, arguments = next_request(pipe)
        pipe.send(getattr(rank, method)(*arguments))


class MeasuredRank(Rank):
    """A learner rank that can measure the memory of a step."""

    def measured_step(self, orders: Any, groups: Mapping[int, RolloutGroup]) -> Measured:
        """Run a step and return its memory use. All ranks must call this method together."""
        return measure(lambda: self.step(orders, groups))


def measure(work: Callable[[], object]) -> Measured:
    """Call `work`, and return this process's tensor memory before and during the call."""
    from torch.profiler import ProfilerActivity, profile

    held = _storages()
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as recorded:
        work()
    events = [event for event in recorded.profiler.kineto_results.events() if event.name() == "[memory]"]
    changes = [event.nbytes() for event in sorted(events, key=lambda event: event.start_ns())]
    now = most = 0
    for change in changes:
        now += 0 if _is_bucket(abs(change)) else change
        most = max(most, now)
    rest = sum(size for size in held if not _is_bucket(size))
    buckets = {size for size in (*held, *map(abs, changes)) if _is_bucket(size)}
    after = sum(size for size in _storages() if not _is_bucket(size))
    return Measured(held=rest, peak=rest + most, buckets=sum(buckets), missed=rest + now - after)


def _storages() -> list[int]:
    """Return the size in bytes of every CPU tensor storage in this process."""
    import torch

    gc.unfreeze()  # A rank freezes the objects of its start, such as the weights, and `get_objects` omits those.
    gc.collect()
    found: dict[int, int] = {}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Some deprecated objects warn when they are inspected.
        for thing in gc.get_objects():
            if issubclass(type(thing), torch.Tensor) and thing.device.type == "cpu":
                storage = thing.untyped_storage()
                found[storage.data_ptr()] = storage.nbytes()
    found.pop(0, None)
    return list(found.values())


def _is_bucket(num_bytes: int) -> bool:
    return num_bytes in (2 * MIN_BUCKET_ELEMENTS, 4 * MIN_BUCKET_ELEMENTS)


def _load(part: MicroBatch) -> MicroBatchSize:
    completions = sum(row.completion_tokens for row in part)
    return MicroBatchSize(computed_tokens(part), completions, sum(row.prompt_tokens for row in part if row.is_shared))
