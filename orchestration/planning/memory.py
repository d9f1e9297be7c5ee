"""Memory that a run takes on its devices, worked out from configuration and model: learner ranks and samplers."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from quorum.configs.schema import LearnerSection, RunConfig
from quorum.learner.devices import DEVICES
from quorum.learner.plan import (
    MAX_COALESCED_BYTES,
    MIN_REPEATED_SHARE,
    REPEATED_WEIGHT,
    bucket_elements,
    micro_batch_tokens,
    needs_reference,
)
from quorum.orchestration.cluster.plan import started_teacher
from quorum.orchestration.planning.shape import ModelShape
from quorum.voting.rules import make_rule

FLOAT, HALF = 4, 2
"""Bytes."""
GIB = 2**30

Place = Literal["device", "host"]
Phase = Literal["always", "passes", "forward", "backward", "step", "sync", "score"]
"""When a part is allocated. "passes" covers the forward and backward passes. "step" is the optimizer step, "sync" the
weight transfer, and "score" the forward pass that some vote rules need before the vote."""
PHASES = {
    "forward": ("always", "passes", "forward"),
    "backward": ("always", "passes", "backward"),
    "step": ("always", "step"),
    "sync": ("always", "sync"),
    "score": ("always", "score"),
}
"""For each moment at which memory can peak, the phases whose parts are allocated then."""


@dataclass(frozen=True, slots=True)
class Part:
    """One reason for memory."""

    name: str
    num_bytes: float
    place: Place = "device"
    phase: Phase = "always"


@dataclass(frozen=True, slots=True)
class Memory:
    """All parts of one process."""

    parts: tuple[Part, ...]

    @classmethod
    def of(cls, parts: Iterable[Part]) -> Memory:
        """Parts without those of no bytes."""
        return cls(tuple(part for part in parts if part.num_bytes > 0))

    def at_peak(self, *places: Place) -> tuple[str, list[Part]]:
        """The phase that takes most, and what is there then. On a CPU device and host are the same memory."""
        there = {
            phase: [part for part in self.parts if part.place in places and part.phase in phases]
            for phase, phases in PHASES.items()
        }
        return max(there.items(), key=lambda one: _total(one[1]))

    def peak(self, *places: Place) -> float:
        """Bytes in the phase that takes most."""
        return _total(self.at_peak(*places)[1])

    def without(self, *names: str) -> Memory:
        """All but the parts of these names."""
        return Memory(tuple(part for part in self.parts if part.name not in names))

    def during(self, phase: Phase) -> float:
        """Return the bytes on the device that are allocated for this phase only."""
        return _total(part for part in self.parts if part.place == "device" and part.phase == phase)

    def named(self, name: str) -> float:
        """Bytes of all parts of one name."""
        return _total(part for part in self.parts if part.name == name)


def _total(parts: Iterable[Part]) -> float:
    return sum(part.num_bytes for part in parts)


# ---- What a micro-batch keeps for its backward pass, by the operations of a Llama-like layer as the learner runs them.
#
# Counted per token are the tensors that autograd saves (arXiv 2205.05198 counts those of a GPT layer alike), with the
# learner's own RMSNorm, rotary embedding and packed attention. Attention keeps no scores: it is a fused kernel.


@dataclass(frozen=True, slots=True)
class Load:
    """The largest micro-batch of a rank."""

    num_tokens: int
    """That are computed."""
    num_completion_tokens: int
    """Of them, those whose logits are computed."""
    num_repeated_tokens: int = 0
    """Prompt tokens of completions that share theirs: keys and values alone are copied."""


def full_load(config: RunConfig, device: str) -> Load:
    """A micro-batch as large as the configuration allows, of completions of the longest length after such prompts."""
    section = config.learner
    prompt, completion = config.data.max_prompt_tokens, config.rollout.max_completion_tokens
    longest, part = prompt + completion, section.sequence_parallel_size
    tokens = max(longest, micro_batch_tokens(section, device))
    once = prompt / config.rollout.completions_per_prompt
    if part == 1 and prompt - once > MIN_REPEATED_SHARE * longest:
        num_rows = tokens / (completion + once + (prompt - once) / REPEATED_WEIGHT)
        return Load(*(math.ceil(num_rows * each) for each in (completion + once, completion, prompt)))
    return Load(-(-tokens // part), -(-(tokens * completion // longest) // part))


def _kind(section: LearnerSection) -> str:
    """float32; bfloat16: weights and activations; autocast: float32 weights, matrix products in bfloat16."""
    if section.precision != "bfloat16":
        return "float32"
    return "bfloat16" if section.stage >= 2 else "autocast"


def _layer_bytes(shape: ModelShape, kind: str, on_gpu: bool) -> float:
    """Saved per token by one decoder layer.

    The residual stream is x, its norm y. float32: x and y at both norms, on a CPU the normalised value too; rotated
    queries, keys, values, the attention's output and log-sum-exp, that output again where the packed runs are joined
    (on a CPU); gate, its SiLU, up and their product. bfloat16 has the model's own norm, which keeps a float32 copy of x
    and its normalised value. Autocast keeps x in float32 and one bfloat16 copy of y per matrix product.
    """
    size = FLOAT if kind == "float32" else HALF
    outputs = 1 if on_gpu else 2
    attention = size * ((1 + outputs) * shape.query_size + 2 * shape.kv_size) + FLOAT * shape.heads
    norms = {
        "float32": (4 if on_gpu else 6) * FLOAT,
        "bfloat16": 2 * (FLOAT + 2 * HALF),
        "autocast": 2 * FLOAT + 5 * HALF,
    }[kind]
    return norms * shape.hidden + attention + size * 4 * shape.intermediate


def activations(section: LearnerSection, shape: ModelShape, load: Load, *, on_gpu: bool) -> Iterator[Part]:
    """Of one micro-batch on one rank: kept for the backward pass, and what comes beside it at the end of the forward
    pass and while one layer's gradient is computed."""
    kind, tokens = _kind(section), load.num_tokens
    size, inner = HALF if kind == "bfloat16" else FLOAT, FLOAT if kind == "float32" else HALF
    copies = 2 * inner * shape.kv_size * load.num_repeated_tokens
    layer = _layer_bytes(shape, kind, on_gpu) * tokens + copies
    mlp = (2 * inner * shape.intermediate + size * shape.hidden) * tokens
    backward = float(max(mlp, 2 * inner * (shape.query_size + shape.kv_size) * tokens + copies))
    kept, forward = shape.layers * layer, 0.0
    if section.gradient_checkpointing:  # a layer lets go of its own again, and computes them once more
        kept, forward, backward = shape.layers * size * shape.hidden * tokens, backward, backward + layer
    kept += size * shape.hidden * (3 * tokens + load.num_completion_tokens)
    scoring, again = _logits(shape, load.num_completion_tokens, inner, on_gpu)
    yield Part("activations kept", kept, phase="passes")
    yield Part("logits or one layer's forward pass", max(forward, scoring), phase="forward")
    # Logits are let go of before the gradient reaches the layers; in chunks they are computed again there.
    yield Part("logits or one layer's gradients", max(backward, again), phase="backward")


def _logits(shape: ModelShape, num_tokens: int, inner: int, on_gpu: bool) -> tuple[float, float]:
    """While they are scored, and in the backward pass."""
    device = DEVICES["cuda" if on_gpu else "cpu"]
    chunk = max(1, device.max_logits // shape.vocabulary)
    num_chunks = -(-num_tokens // chunk)
    width = FLOAT * shape.vocabulary * -(-num_tokens // max(1, num_chunks))
    logits = width + (width / 2 if inner == HALF else 0)  # scored in their own memory; in half precision a copy first
    scoring = logits + 2 * min(width, FLOAT * device.max_scored)
    return scoring, scoring if num_chunks > 1 else logits


# ---- Memory of a learner rank: what ZeRO partitions (arXiv 1910.02054), what it does not, and a micro-batch beside it.

LIVE_ELEMENTS = 1_000_000_000
"""DeepSpeed's stage3_max_live_parameters: so many gathered parameters ZeRO-3 keeps for their next use."""
PREFETCH_ELEMENTS = 50_000_000
"""DeepSpeed's stage3_prefetch_bucket_size: so many are gathered in one buffer, out of which they are copied."""

BUCKETS = "reduction buckets"


@dataclass(frozen=True, slots=True)
class _Sharded:
    """A model that learns, on one of its ranks."""

    section: LearnerSection
    trained: int
    """Parameters with gradients."""
    frozen: int = 0

    @property
    def weight(self) -> int:
        """Bytes of one weight."""
        return HALF if self.section.precision == "bfloat16" and self.section.stage >= 2 else FLOAT

    @property
    def weight_share(self) -> float:
        """Of the parameters, those that a rank holds between uses."""
        return 1 / self.section.num_ranks if self.section.stage == 3 else 1.0

    @property
    def is_reduced_late(self) -> bool:
        """Gradients are whole on each rank, and reduced at once after the passes: at stage 1, and at 2 if small."""
        is_small = self.section.precision == "float32" and FLOAT * self.trained <= MAX_COALESCED_BYTES
        return self.section.stage == 1 or (self.section.stage == 2 and is_small)

    def state(self) -> Iterator[Part]:
        """Weights, gradients and what the optimizer has, each as far as the stage partitions it."""
        stage, offload = self.section.stage, self.section.offload
        whole = FLOAT * self.trained
        share = whole / self.section.num_ranks if stage else float(whole)
        place: Place = "device" if offload == "none" else "host"
        weights = (self.trained + self.frozen) * self.weight_share * self.weight
        yield Part("weights", weights, "host" if offload == "all" else "device")
        yield Part("gradients", whole if stage == 0 or self.is_reduced_late else share)
        if self.is_reduced_late:
            yield Part("gradients of this rank's share", share, place, "step" if offload == "none" else "always")
        if stage and (self.weight < FLOAT or offload != "none"):
            yield Part("master weights", share, place)
        yield Part("Adam's moments", 2 * share, place)

    def gathered(self) -> Iterator[Part]:
        """Parameters that ZeRO-3 has whole on a rank, and the buffer in which the next ones come."""
        if self.section.stage == 3:
            there = self.frozen or self.trained
            yield Part("gathered", min(LIVE_ELEMENTS, there) * self.weight, phase="passes")
            yield Part("gathered ahead", min(PREFETCH_ELEMENTS, there) * self.weight, phase="forward")


def _policy(section: LearnerSection, shape: ModelShape) -> _Sharded:
    adapters = shape.adapter_parameters(section.lora) if section.lora.rank else 0
    return _Sharded(section, adapters, shape.num_parameters) if adapters else _Sharded(section, shape.num_parameters)


def learner_memory(config: RunConfig, shape: ModelShape, *, on_gpu: bool, load: Load | None = None) -> Memory:
    """Of the rank that needs most, with `load` or else `full_load` as its micro-batch. Reference, critic and average
    are taken to be of the model's shape too."""
    section, whole = config.learner, shape.num_parameters
    policy = _policy(section, shape)
    parts = [*policy.state(), *_buckets(policy, shape, on_gpu), *policy.gathered()]
    load = load or full_load(config, "cuda" if on_gpu else "cpu")
    parts += activations(section, shape, load, on_gpu=on_gpu)
    if _kind(section) == "autocast":
        parts.append(Part("bfloat16 copies of the weights", HALF * (policy.trained + policy.frozen), phase="passes"))
    if needs_scores(config):
        parts.append(Part("scoring pass for the vote", _scoring_bytes(policy, shape, load, on_gpu), phase="score"))
    if on_gpu:
        parts.append(Part("weight transfer buffers", transfer_bytes(config, shape).sender, phase="sync"))
    return Memory.of([*parts, *_other_models(config, policy, whole)])


def needs_scores(config: RunConfig) -> bool:
    """Return whether the learner must score a step's completions before the vote."""
    rule, options = make_rule(config.voting.rule)
    return config.voting.train.entropy_iqr is not None or bool(rule.needs_scores(options))


def _scoring_bytes(policy: _Sharded, shape: ModelShape, load: Load, on_gpu: bool) -> float:
    """Return the peak of a forward pass without gradients, which holds one layer's activations at a time."""
    kind = _kind(policy.section)
    layer = _layer_bytes(shape, kind, on_gpu) * load.num_tokens
    logits, _ = _logits(shape, load.num_completion_tokens, FLOAT if kind == "float32" else HALF, on_gpu)
    return _total(policy.gathered()) + layer + logits


def offloadable_bytes(memory: Memory, section: LearnerSection) -> float:
    """Return the GPU bytes that only an update needs. A colocated rank can move them to the host in between."""
    names = {"master weights", "Adam's moments", "reference model", *(["gradients"] if section.stage == 3 else [])}
    return _total(p for p in memory.parts if p.place == "device" and p.name.removeprefix("critic: ") in names)


class TransferBytes(NamedTuple):
    """The GPU memory that a weight transfer allocates temporarily."""

    sender: float
    """Bytes on a learner rank."""
    receiver: float
    """Bytes on each GPU of a sampler."""


def transfer_bytes(config: RunConfig, shape: ModelShape) -> TransferBytes:
    """Return upper bounds for the buffers of a weight transfer, derived from vLLM's packed producer and consumer.

    A tensor is never split, so the largest one can exceed a bucket. Every worker receives whole tensors, whatever the
    tensor parallel size is.
    """
    width = FLOAT if config.rollout.dtype == "float32" else HALF
    bucket = min(min(config.sync.bucket_mib, DEVICES["cuda"].bucket_mib) * 2**20, width * shape.num_parameters)
    largest = width * shape.largest_published
    of_layer = max(math.prod(size) for _, size in shape.parameters if size != (shape.vocabulary, shape.hidden))
    gathered, merging = width * of_layer, 2 * FLOAT * of_layer if config.learner.lora.rank else 0
    if config.cluster.colocate:
        chunk = max(bucket, largest)
        return TransferBytes(sender=2 * chunk + bucket + gathered + merging, receiver=chunk)
    return TransferBytes(
        sender=2 * largest + 4 * bucket + 2 * gathered + merging, receiver=largest + 3 * bucket + 2 * gathered
    )


def _buckets(policy: _Sharded, shape: ModelShape, on_gpu: bool) -> Iterator[Part]:
    """In which gradients are reduced; on a GPU the next is filled meanwhile."""
    section = policy.section
    if section.stage == 0:
        return
    count = 2 if on_gpu and section.stage < 3 else 1
    largest = 0 if section.stage == 3 or section.lora.rank else shape.vocabulary * shape.hidden
    width = FLOAT if section.stage == 3 else policy.weight  # sums between ranks are of float32
    elements = bucket_elements(policy.trained, largest, section)
    yield Part(BUCKETS, count * elements * width, phase="step" if policy.is_reduced_late else "always")


def _other_models(config: RunConfig, policy: _Sharded, whole: int) -> Iterator[Part]:
    """Reference, average and critic; under ZeRO-3 a frozen one stays gathered as the policy does."""
    section, held = config.learner, whole * policy.weight_share
    live = min(LIVE_ELEMENTS, whole) if section.stage == 3 else 0
    kl, is_average = needs_reference(section.kl), section.kl.reference == "average"
    if _keeps_average(config):
        yield Part("moving average", FLOAT * held)
        yield Part("gathered average", FLOAT * live if kl and is_average else 0, phase="passes")
    if kl and not is_average and not (section.lora.rank and section.kl.reference == "base"):
        yield Part("reference model", policy.weight * held)
        yield Part("gathered reference", policy.weight * live, phase="passes")
    if section.algorithm.name == "ppo":  # all of it is trained; its activations come after the policy's
        critic = _Sharded(section, whole)
        yield from (replace(part, name=f"critic: {part.name}") for part in (*critic.state(), *critic.gathered()))


def _keeps_average(config: RunConfig) -> bool:
    """Whether the learner keeps a moving average of the policy, as a teacher or as the reference."""
    teacher, kl = started_teacher(config), config.learner.kl
    return (teacher is not None and teacher.is_average) or (needs_reference(kl) and kl.reference == "average")


def checkpoint_bytes(config: RunConfig, num_parameters: int) -> float:
    """Of one checkpoint, about: weights, master weights, Adam's two moments; a critic's too, and the average."""
    section = config.learner
    of_each = _Sharded(section, num_parameters).weight + 2 * FLOAT + (FLOAT if section.stage else 0)
    num_models = 2 if section.algorithm.name == "ppo" else 1
    return num_parameters * (num_models * of_each + FLOAT * _keeps_average(config))


def checkpoint_shard_bytes(config: RunConfig, shape: ModelShape) -> float:
    """Return the bytes of the policy's checkpoint that one rank reads: its weights, master weights and moments."""
    return sum(part.num_bytes for part in _policy(config.learner, shape).state() if "gradients" not in part.name)


def most_checkpoints(config: RunConfig) -> int:
    """That lie there at once: those kept, and the next, before the oldest goes."""
    return config.checkpoint.keep + config.checkpoint.keep_best + 1
