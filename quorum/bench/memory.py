"""`quorum plan --check`: compare the planner's memory estimates with real learner ranks on this machine.

Two amounts are measured on each rank:

- The memory held between steps is the total size of the rank's tensors. Tensors that share storage count once.
- The peak additional memory during a step is computed from the allocations and releases that torch's profiler records.

Both amounts cover only tensors, so imported libraries and memory fragmentation do not affect them.

Further cases compare only the additional memory, for a tiny model of each current family. Its weights are so small that
this memory is almost entirely activations.

The profiler misses a release in another thread, which inflates the peak. On a busy machine, Gloo's thread sometimes
drops the last reference to a gradient buffer. The check detects such a step and measures another one.
"""

from __future__ import annotations

import gc
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Connection
from typing import Any

from quorum.learner.batching import MIN_BUCKET_ELEMENTS, plan_step
from quorum.learner.micro_batches import MicroBatch, computed_tokens
from quorum.learner.rank import Rank, RankSettings
from quorum.orchestration.planning.memory import BUCKETS, Memory, MicroBatchSize, learner_memory
from quorum.orchestration.planning.shape import Sizes, model_sizes, read_shape

from ..errors import ResourceError
from ..types import RolloutGroup
from ..utils.result_line import result_line
from .harness import BenchProcess, folder, learner_config, next_request
from .models import MAX_COMPLETION_TOKENS, PROMPT_TOKENS, VOCABULARY, SyntheticBatch, save_model, small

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

SEQUENCE_LENGTHS = (512, 4096)
"""The lengths in tokens at which the activations of each family are measured. The planner traces other lengths."""
_TINY = model_sizes(64, 192, 4, 2, 1, VOCABULARY, head_dim=32, max_position_embeddings=max(SEQUENCE_LENGTHS))
_EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 48}
_WINDOWS = {"sliding_window": 128, "layer_types": ["sliding_attention", "full_attention"] * 2}
FAMILIES: dict[str, Sizes] = {
    "Qwen3": {**_TINY, "model_type": "qwen3"},
    "Qwen3-MoE": {**_TINY, **_EXPERTS, "model_type": "qwen3_moe", "num_experts": 4},
    "Qwen3.5": {
        **_TINY,
        "model_type": "qwen3_5_text",
        "rope_parameters": None,
        "linear_num_key_heads": 1,
        "linear_num_value_heads": 2,
        "linear_key_head_dim": 32,
        "linear_value_head_dim": 32,
    },
    "Gemma 4": {
        **_TINY,
        **_WINDOWS,
        "model_type": "gemma4_text",
        "rope_parameters": None,
        "global_head_dim": 64,
        "hidden_size_per_layer_input": 0,
    },
    "gpt-oss": {**_TINY, **_WINDOWS, "model_type": "gpt_oss", "num_local_experts": 4, "num_experts_per_tok": 2},
    "DeepSeek-V3": {
        **_TINY,
        **_EXPERTS,
        "model_type": "deepseek_v3",
        "num_key_value_heads": 2,
        "n_routed_experts": 4,
        "n_group": 1,
        "topk_group": 1,
        "first_k_dense_replace": 1,
        "q_lora_rank": 32,
        "kv_lora_rank": 32,
        "head_dim": 16,
        "qk_rope_head_dim": 16,
        "qk_nope_head_dim": 32,
        "v_head_dim": 32,
    },
}
_KEEPING = {"zero_stage": 2}
_RECOMPUTING = {"zero_stage": 3, "precision": "bfloat16", "gradient_checkpointing": "full"}
FAMILY_CASES = tuple(
    Case(f"{family}, {name}", learner, sizes, tokens=2048)
    for family, sizes in FAMILIES.items()
    for name, learner in (("float32", _KEEPING), ("bfloat16, checkpointing", _RECOMPUTING))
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

    The line starts with RESULT. Its field `memory_error` is the largest relative error of a rank's peak, and
    `activation_error` that of a family's activations.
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
    activation_errors = [error for case in FAMILY_CASES for error in _print_activations(case, seed)]
    figures = {
        "memory_error": max(map(abs, errors)),
        "activation_error": max(map(abs, activation_errors)),
        "num_cases": len(errors) + len(activation_errors),
    }
    return result_line("plan", figures, seed=seed, repeats=1)


def _print_activations(case: Case, seed: int) -> list[float]:
    """Print a family's predicted and measured activations at each length, and return the relative errors."""
    errors = []
    for length, (predicted, measured) in compare_activations(case, seed).items():
        errors.append(predicted / measured - 1)
        print(
            f"{case.name}, {length:,} tokens: predicted {predicted / MIB:.1f} MiB of activations, measured "
            f"{measured / MIB:.1f} MiB ({100 * errors[-1]:+.1f}%)",
            flush=True,
        )
    return errors


def compare(case: Case, seed: int) -> tuple[float, Measured]:
    """Predict and measure a learner rank's memory for one model size and set of learner settings.

    Return (predicted peak in bytes, measurement of the rank that used the most memory).
    """
    with _running_ranks(case, MAX_COMPLETION_TOKENS) as train:
        predictions, measured = train(replace(case.work, seed=seed))
    return max(one.peak("device", "host") for one in predictions), measured


def compare_activations(case: Case, seed: int) -> dict[int, tuple[float, int]]:
    """Return, for each sequence length, the predicted and the measured bytes that a step adds to a rank's state."""
    found = {}
    with _running_ranks(case, max(SEQUENCE_LENGTHS) - PROMPT_TOKENS) as train:
        for length in SEQUENCE_LENGTHS:
            per_rank = max(1, case.tokens // length)  # With fewer tokens, the gradient reduction would set the peak.
            predictions, measured = train(SyntheticBatch(1, 2 * per_rank, seed, tokens=length - PROMPT_TOKENS))
            predicted = max(one.peak("device") - one.during("always") for one in predictions)
            found[length] = predicted, measured.peak - measured.held
    return found


@contextmanager
def _running_ranks(
    case: Case, completion_tokens: int
) -> Iterator[Callable[[SyntheticBatch], tuple[list[Memory], Measured]]]:
    """Start two ranks. Yield a function that trains, and returns each micro-batch's estimate and the measurement."""
    with folder() as root, ExitStack() as stack:
        learner = {"num_ranks": 2, "precision": "float32", "max_tokens_per_micro_batch": case.tokens, **case.learner}
        rollout = {"dtype": "float32", "max_completion_tokens": completion_tokens}
        config = learner_config(save_model(root / "model", case.sizes), rollout=rollout, **learner)
        shape = read_shape(config.model)
        settings = [RankSettings(config, rank, "cpu") for rank in range(2)]
        ranks = [stack.enter_context(BenchProcess(f"learner rank {one.rank}", serve_rank, one)) for one in settings]

        def call(method: str, *arguments: Sequence[Any]) -> list[Any]:
            """Call a method on all ranks at once, with one tuple of arguments per rank."""
            for rank, given in zip(ranks, arguments, strict=True):
                rank.send_request((method, given))
            return [rank.wait_for_reply() for rank in ranks]

        def train(work: SyntheticBatch) -> tuple[list[Memory], Measured]:
            batch = work.batch()
            planned = plan_step(batch, config)
            each = [(orders, dict(enumerate(batch.groups))) for orders in planned]
            call("step", *each)  # The first step allocates the optimizer state.
            worst = largest_valid(lambda: call("measured_step", *each))
            parts = [part for orders in planned for share in orders.updates for part in share.micro_batches if part]
            estimates = [learner_memory(config, shape, on_gpu=False, load=_load(part)) for part in parts]
            return [one.without(BUCKETS) for one in estimates], worst

        meeting = ranks[0].ask(("open_rendezvous", ()))
        call("start", meeting, meeting)
        yield train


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

    from quorum.learner.model.fake_tensors import FakeTensor

    gc.unfreeze()  # A rank freezes the objects of its start, such as the weights, and `get_objects` omits those.
    gc.collect()
    found: dict[int, int] = {}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Some deprecated objects warn when they are inspected.
        for thing in gc.get_objects():
            if type(thing) is not FakeTensor and issubclass(type(thing), torch.Tensor) and thing.device.type == "cpu":
                storage = thing.untyped_storage()
                found[storage.data_ptr()] = storage.nbytes()
    found.pop(0, None)
    return list(found.values())


def _is_bucket(num_bytes: int) -> bool:
    return num_bytes in (2 * MIN_BUCKET_ELEMENTS, 4 * MIN_BUCKET_ELEMENTS)


def _load(part: MicroBatch) -> MicroBatchSize:
    completions = sum(row.completion_tokens for row in part)
    return MicroBatchSize(computed_tokens(part), completions, max(row.num_tokens for row in part))
