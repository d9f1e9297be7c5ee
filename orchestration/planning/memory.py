"""Estimates the memory of a learner rank, a weight transfer and a checkpoint from the model and configuration."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from quorum.configs.schema import LearnerSection, RunConfig
from quorum.learner.batching import MAX_COALESCED_BYTES, bucket_elements, needs_critic, needs_reference
from quorum.learner.devices import DEVICES
from quorum.learner.micro_batches import MIN_REPEATED_SHARE, micro_batch_tokens, reuse_charge
from quorum.voting.resolve import needs_scores

from ..cluster.resources import started_teacher
from .shape import ModelShape

FLOAT, HALF = 4, 2
"""Bytes per element in float32 and in 16-bit precision."""
GIB = 2**30

Place = Literal["device", "host"]
Phase = Literal["always", "update", "passes", "forward", "backward", "step", "sync", "score"]
"""The period of a training step during which an allocation exists.

"passes" covers both the forward and the backward pass. "step" is the optimizer step, and "update" covers the passes and
the step. "sync" is the weight transfer. "score" is the extra forward pass in which the learner computes confidence
scores for some vote rules.
"""
# For each part of a training step, the `Phase` tags of all allocations that exist during that part.
PHASES = {
    "forward": ("always", "update", "passes", "forward"),
    "backward": ("always", "update", "passes", "backward"),
    "step": ("always", "update", "step"),
    "sync": ("always", "sync"),
    "score": ("always", "score"),
}


@dataclass(frozen=True, slots=True)
class Part:
    """One allocation in a memory estimate, such as the weights or the activations."""

    name: str
    num_bytes: float
    place: Place = "device"
    phase: Phase = "always"


@dataclass(frozen=True, slots=True)
class Memory:
    """The memory estimate of one process, as a list of allocations."""

    parts: tuple[Part, ...]

    @classmethod
    def of(cls, parts: Iterable[Part]) -> Memory:
        """Build an estimate from `parts`, dropping the empty ones."""
        return cls(tuple(part for part in parts if part.num_bytes > 0))

    def at_peak(self, *places: Place) -> tuple[str, list[Part]]:
        """Return the phase that uses the most memory, and the allocations that exist during that phase.

        `places` selects "device" memory, "host" memory or both. Pass both for a CPU run.
        """
        there = {
            phase: [part for part in self.parts if part.place in places and part.phase in phases]
            for phase, phases in PHASES.items()
        }
        return max(there.items(), key=lambda one: _total(one[1]))

    def peak(self, *places: Place) -> float:
        """Return the peak bytes over all phases. `places` selects "device" memory, "host" memory or both."""
        return _total(self.at_peak(*places)[1])

    def without(self, *names: str) -> Memory:
        """Return a copy of this estimate without the named allocations, such as "weights"."""
        return Memory(tuple(part for part in self.parts if part.name not in names))

    def during(self, phase: Phase) -> float:
        """Return the GPU bytes (or main memory in a CPU run) of the allocations whose `phase` field equals `phase`.

        For example, `during("sync")` counts the weight transfer buffers, but not the weights, whose phase is "always".
        """
        return _total(part for part in self.parts if part.place == "device" and part.phase == phase)

    def bytes_of_part(self, name: str) -> float:
        """Return the total bytes of the allocations called `name`, such as "KV cache"."""
        return _total(part for part in self.parts if part.name == name)


def _total(parts: Iterable[Part]) -> float:
    return sum(part.num_bytes for part in parts)


# ---- Activation memory of one micro-batch, for a Llama-like layer as the learner runs it.
#
# The estimate counts the tensors that autograd saves per token, as arXiv 2205.05198 does for a GPT layer. It assumes
# the learner's own RMSNorm, rotary embedding and packed attention. Attention is a fused kernel and saves no scores.


@dataclass(frozen=True, slots=True)
class MicroBatchSize:
    """The token counts of a rank's largest micro-batch."""

    num_tokens: int
    """The number of tokens that pass through the model."""
    num_completion_tokens: int
    """The number of completion tokens in the micro-batch. Logits are computed only for these."""
    num_repeated_tokens: int = 0
    """Prompt tokens that skip the forward pass because several completions share the prompt.

    On a GPU they still need memory, because their keys and values are copied for each completion.
    """


def largest_micro_batch(config: RunConfig, device: str) -> MicroBatchSize:
    """Return the largest micro-batch that the configuration allows.

    It has very short prompts, because a reused prompt takes a part of the token limit but needs little memory.
    """
    longest = config.data.max_prompt_tokens + config.rollout.max_completion_tokens
    limit = max(longest, micro_batch_tokens(config.learner, device, config.data.max_prompt_tokens))
    tokens = -(-limit // config.learner.sequence_parallel_size)
    return MicroBatchSize(tokens, tokens)


def long_prompt_micro_batch(config: RunConfig, device: str) -> MicroBatchSize:
    """Return the size of a full micro-batch whose prompts and completions all have the maximum length."""
    section = config.learner
    prompt, completion = config.data.max_prompt_tokens, config.rollout.max_completion_tokens
    longest, part = prompt + completion, section.sequence_parallel_size
    tokens = max(longest, micro_batch_tokens(section, device, prompt))
    once = prompt / config.rollout.completions_per_prompt
    if part == 1 and prompt - once > MIN_REPEATED_SHARE * longest:
        num_rows = tokens / (completion + once + (1 - once / prompt) * reuse_charge(prompt, device))
        return MicroBatchSize(*(math.ceil(num_rows * each) for each in (completion + once, completion, prompt)))
    return MicroBatchSize(-(-tokens // part), -(-(tokens * completion // longest) // part))


def _precision_mode(section: LearnerSection) -> str:
    """Return the precision mode: "float32", "bfloat16", or "autocast" (float32 weights, bfloat16 matrix products)."""
    if section.precision != "bfloat16":
        return "float32"
    return "bfloat16" if section.stage >= 2 else "autocast"


def _layer_bytes(shape: ModelShape, kind: str, on_gpu: bool) -> float:
    """Return the bytes per token that one decoder layer saves for the backward pass.

    `kind` is the precision mode. The layer saves these tensors:

    - Attention: the queries and keys after rotary embedding, the values, the output, and on a GPU the log-sum-exp.
    - MLP: the gate projection, its SiLU, the up projection and the product of the last two.
    - Each of the two norms, in "float32" mode: two tensors of the input's size.
    - Each norm in "bfloat16" mode: a float32 copy of its input, and the normalized value.
    - Each norm in "autocast" mode: its float32 input, and a bfloat16 copy of its output for each matrix product that
      uses the output.

    A CPU also keeps the attention probabilities of short sequences, which are about twice as large as the queries. In
    half precision, the CPU's leaner norms make up for them.
    """
    size = FLOAT if kind == "float32" else HALF
    attention = 2 * size * (shape.query_size + shape.kv_size) + on_gpu * FLOAT * shape.heads
    if kind == "float32" and not on_gpu:
        attention += 2 * FLOAT * shape.query_size
    norms = {
        "float32": 4 * FLOAT,
        "bfloat16": 2 * (FLOAT + 2 * HALF),
        "autocast": 2 * FLOAT + 5 * HALF,
    }[kind]
    return norms * shape.hidden + attention + size * 4 * shape.intermediate


def layer_activation_bytes(section: LearnerSection, shape: ModelShape) -> float:
    """Return the GPU bytes per token that one decoder layer keeps if it does not recompute its activations."""
    return _layer_bytes(shape, _precision_mode(section), on_gpu=True)


def activations(section: LearnerSection, shape: ModelShape, load: MicroBatchSize, *, on_gpu: bool) -> Iterator[Part]:
    """Yield estimates of the activation memory for a micro-batch whose token counts are `load`.

    There are three: the tensors saved for the backward pass, and the temporary peaks of the forward and backward
    passes.
    """
    kind, tokens = _precision_mode(section), load.num_tokens
    size, inner = HALF if kind == "bfloat16" else FLOAT, FLOAT if kind == "float32" else HALF
    copies = 2 * inner * shape.kv_size * load.num_repeated_tokens if on_gpu else 0
    layer = _layer_bytes(shape, kind, on_gpu) * tokens + copies
    mlp = (2 * inner * shape.intermediate + size * shape.hidden) * tokens
    backward = float(max(mlp, 2 * inner * (shape.query_size + shape.kv_size) * tokens + copies))
    kept, forward = shape.layers * layer, 0.0
    if section.gradient_checkpointing:  # Each layer frees its activations and recomputes them in the backward pass.
        kept, forward, backward = shape.layers * size * shape.hidden * tokens, backward, backward + layer
    kept += size * shape.hidden * (3 * tokens + load.num_completion_tokens)
    scoring, again = _logits(shape, section, load.num_completion_tokens, inner, on_gpu)
    yield Part("activations kept", kept, phase="passes")
    yield Part("logits or one layer's forward pass", max(forward, scoring), phase="forward")
    # Logits are freed before the gradient reaches the layers. Chunked logits are recomputed in the backward pass.
    yield Part("logits or one layer's gradients", max(backward, again), phase="backward")


def _logits(
    shape: ModelShape, section: LearnerSection, num_tokens: int, inner: int, on_gpu: bool
) -> tuple[float, float]:
    """Estimate the memory for the logits of `num_tokens` tokens, as (forward pass bytes, backward pass bytes).

    `inner` is the bytes per element in matrix products: 2 for bfloat16 and 4 for float32.
    """
    device = DEVICES["cuda" if on_gpu else "cpu"]
    chunk = max(1, device.max_logits // shape.vocabulary)
    num_chunks = -(-num_tokens // chunk)
    has_equal_chunks = section.stage == 3 or (on_gpu and section.fused_kernels)
    rows = -(-num_tokens // max(1, num_chunks)) if has_equal_chunks else min(num_tokens, chunk)
    width = FLOAT * shape.vocabulary * rows
    # Logits are scored in place. In half precision, the output layer's backward pass rounds a copy of their gradient.
    logits = width + (width / 2 if inner == HALF else 0)
    scoring = logits + 2 * min(width, FLOAT * device.max_scored)
    return scoring, scoring if num_chunks > 1 else logits


# ---- Memory of a learner rank: the state that ZeRO shards (arXiv 1910.02054), unsharded state and one micro-batch.

LIVE_ELEMENTS = 1_000_000_000
"""DeepSpeed's stage3_max_live_parameters: the number of gathered parameters that ZeRO-3 keeps for reuse."""
PREFETCH_ELEMENTS = 50_000_000
"""DeepSpeed's stage3_prefetch_bucket_size: the number of parameters that ZeRO-3 prefetches into one buffer."""

BUCKETS = "reduction buckets"


@dataclass(frozen=True, slots=True)
class Sharded:
    """Estimates the memory that one rank needs for a model that is trained with ZeRO (the policy or the critic)."""

    section: LearnerSection
    trained: int
    """The number of trainable parameters in the whole model."""
    frozen: int = 0

    @property
    def weight(self) -> int:
        """The number of bytes per parameter."""
        return HALF if self.section.precision == "bfloat16" and self.section.stage >= 2 else FLOAT

    @property
    def weight_share(self) -> float:
        """The fraction of the parameters that one rank stores permanently. It is below 1 only with ZeRO-3."""
        return 1 / self.section.num_ranks if self.section.stage == 3 else 1.0

    @property
    def is_reduced_late(self) -> bool:
        """Whether each rank keeps full gradients and reduces them across ranks only at the optimizer step.

        This is the case with ZeRO stage 1, and with stage 2 for a small float32 model.
        """
        is_small = self.section.precision == "float32" and FLOAT * self.trained <= MAX_COALESCED_BYTES
        return self.section.stage == 1 or (self.section.stage == 2 and is_small)

    def state(self) -> Iterator[Part]:
        """Yield the memory that one rank needs for the weights, the gradients and the optimizer state."""
        stage, offload = self.section.stage, self.section.offload
        whole = FLOAT * self.trained
        share = whole / self.section.num_ranks if stage else float(whole)
        place: Place = "device" if offload == "none" else "host"
        weights = (self.trained + self.frozen) * self.weight_share * self.weight
        yield Part("weights", weights, "host" if offload == "all" else "device")
        if stage == 3:
            yield Part("gradients", share, place)
        else:  # Only ZeRO-3 keeps its gradient buffer after the optimizer step.
            yield Part("gradients", whole if stage == 0 or self.is_reduced_late else share, phase="update")
        if self.is_reduced_late or offload != "none":
            yield Part("gradients of this rank's share", share, place, "step" if offload == "none" else "always")
        if stage and (self.weight < FLOAT or offload != "none"):
            yield Part("master weights", share, place)
        yield Part("Adam's moments", 2 * share, place)

    def gathered(self) -> Iterator[Part]:
        """Yield the memory for the full parameters that ZeRO-3 temporarily gathers or prefetches on a rank."""
        if self.section.stage == 3:
            there = self.frozen or self.trained
            yield Part("gathered", min(LIVE_ELEMENTS, there) * self.weight, phase="passes")
            yield Part("gathered ahead", min(PREFETCH_ELEMENTS, there) * self.weight, phase="forward")


def sharded_policy(section: LearnerSection, shape: ModelShape) -> Sharded:
    adapters = shape.adapter_parameters(section.lora) if section.lora.rank else 0
    return Sharded(section, adapters, shape.num_parameters) if adapters else Sharded(section, shape.num_parameters)


def learner_memory(config: RunConfig, shape: ModelShape, *, on_gpu: bool, load: MicroBatchSize | None = None) -> Memory:
    """Estimate the memory of the most heavily loaded learner rank.

    `load` gives the token counts of a micro-batch, and defaults to the largest that the configuration allows. Any
    reference model, critic or moving average is assumed to be as large as the policy.
    """
    section = config.learner
    policy = sharded_policy(section, shape)
    parts = [*policy.state(), *_buckets(policy, shape, on_gpu), *policy.gathered()]
    load = load or largest_micro_batch(config, "cuda" if on_gpu else "cpu")
    parts += activations(section, shape, load, on_gpu=on_gpu)
    if _precision_mode(section) == "autocast":
        parts.append(Part("bfloat16 copies of the weights", HALF * (policy.trained + policy.frozen), phase="passes"))
    if needs_scores(config):
        parts.append(Part("scoring pass for the vote", _scoring_bytes(policy, shape, load, on_gpu), phase="score"))
    if on_gpu:
        parts.append(Part("weight transfer buffers", transfer_bytes(config, shape).sender, phase="sync"))
    return Memory.of([*parts, *_other_models(config, policy, shape, on_gpu)])


def _scoring_bytes(policy: Sharded, shape: ModelShape, load: MicroBatchSize, on_gpu: bool) -> float:
    """Estimate the peak bytes of the gradient-free forward pass that computes confidence scores for voting."""
    kind = _precision_mode(policy.section)
    layer = _layer_bytes(shape, kind, on_gpu) * load.num_tokens
    logits, _ = _logits(shape, policy.section, load.num_completion_tokens, FLOAT if kind == "float32" else HALF, on_gpu)
    return _total(policy.gathered()) + layer + logits


def offloadable_bytes(memory: Memory, section: LearnerSection) -> float:
    """Return how many bytes of a rank's GPU `memory` can move to the CPU between updates, to make room for a sampler.

    This covers the optimizer state, the reference model and, under ZeRO-3, the gradient buffer.
    """
    names = {"master weights", "Adam's moments", "reference model", *(["gradients"] if section.stage == 3 else [])}
    return _total(p for p in memory.parts if p.place == "device" and p.name.removeprefix("critic: ") in names)


class TransferBytes(NamedTuple):
    """The GPU memory that a weight transfer allocates temporarily."""

    sender: float
    """Bytes on a learner rank."""
    receiver: float
    """Bytes on each GPU of a sampler."""


def transfer_bytes(config: RunConfig, shape: ModelShape) -> TransferBytes:
    """Return upper bounds for the GPU buffers that vLLM's weight transfer allocates on the sender and the receiver.

    A tensor can span several buckets, but both sides also hold it whole. Every sampler worker receives whole tensors,
    regardless of the tensor parallel size. A sampler that quantizes its weights builds each layer again before it
    replaces the old one.
    """
    width = FLOAT if config.rollout.dtype == "float32" else HALF
    bucket = min(min(config.sync.bucket_mib, DEVICES["cuda"].bucket_mib) * 2**20, width * shape.num_parameters)
    largest = width * shape.largest_published
    of_layer = shape.largest_in_layers
    gathered, merging = width * of_layer, 2 * FLOAT * of_layer if config.learner.lora.rank else 0
    is_quantized = any(config.rollout.engine.options.get(name) for name in ("quantization", "quantization_config"))
    loading = 2 * largest if is_quantized else largest
    by_nccl = TransferBytes(
        sender=2 * largest + 4 * bucket + 2 * gathered + merging, receiver=loading + 3 * bucket + 2 * gathered
    )
    if not config.cluster.colocate:
        return by_nccl
    chunk, teacher = max(bucket, largest), started_teacher(config)
    to_teacher = by_nccl.sender if teacher is not None and teacher.is_average else 0  # A teacher has dedicated GPUs.
    return TransferBytes(
        sender=max(2 * chunk + bucket + gathered + merging, to_teacher), receiver=loading + bucket + gathered
    )


def _buckets(policy: Sharded, shape: ModelShape, on_gpu: bool) -> Iterator[Part]:
    """Yield the memory of DeepSpeed's buffers for reducing gradients across ranks and for copies to and from the host.

    On a GPU, ZeRO stages 1 and 2 allocate two reduction buffers, so that one can be filled while the other is being
    reduced. These stages free the buffers after each update, and ZeRO-3 keeps its buffer.
    """
    section = policy.section
    if section.stage == 0:
        return
    count = 2 if on_gpu and section.stage < 3 else 1
    largest = (
        0 if section.stage == 3 or policy.frozen else max(shape.largest_in_layers, shape.vocabulary * shape.hidden)
    )
    width = FLOAT if section.stage == 3 else policy.weight  # ZeRO-3 reduces in float32.
    elements = bucket_elements(policy.trained, largest, section)
    phase: Phase = "always" if section.stage == 3 else "step" if policy.is_reduced_late else "update"
    yield Part(BUCKETS, count * elements * width, phase=phase)
    if section.stage < 3 and section.offload != "none":
        yield Part("offload buffer", largest * width)
        yield Part("offload buffers", (largest + policy.trained / section.num_ranks) * width, "host")
    # DeepSpeed reduces float32 copies of a full bucket. A bucket that holds the whole model fills after the passes.
    num_copies = 2 if section.stage == 3 else int(policy.weight < FLOAT)
    copies = num_copies * FLOAT * min(elements, policy.trained)
    yield Part("copies for gradient reduction", copies, phase="backward" if elements < policy.trained else "step")


def _other_models(config: RunConfig, policy: Sharded, shape: ModelShape, on_gpu: bool) -> Iterator[Part]:
    """Yield the memory of the KL reference model, the policy's moving average and the critic, if the run has them.

    With ZeRO-3, each of these models also needs room for its gathered parameters.
    """
    section, whole = config.learner, shape.num_parameters
    held = whole * policy.weight_share
    live = min(LIVE_ELEMENTS, whole) if section.stage == 3 else 0
    kl, is_average = needs_reference(section.kl), section.kl.reference == "average"
    if _keeps_average(config):
        yield Part("moving average", FLOAT * held)
        yield Part("gathered average", FLOAT * live if kl and is_average else 0, phase="passes")
    if kl and not is_average and not (section.lora.rank and section.kl.reference == "base"):
        yield Part("reference model", policy.weight * held)
        yield Part("gathered reference", policy.weight * live, phase="passes")
    if needs_critic(section):  # The whole critic is trained. Its activations never coexist with the policy's.
        critic = Sharded(section, whole)
        buffers = (part for part in _buckets(critic, shape, on_gpu) if part.phase == "always")
        for part in (*critic.state(), *buffers, *critic.gathered()):
            yield replace(part, name=f"critic: {part.name}")


def _keeps_average(config: RunConfig) -> bool:
    """Return whether the learner keeps a moving average of the policy, as a teacher or as the KL reference."""
    teacher, kl = started_teacher(config), config.learner.kl
    return (teacher is not None and teacher.is_average) or (needs_reference(kl) and kl.reference == "average")


def checkpoint_bytes(config: RunConfig, num_parameters: int, num_trained: int) -> float:
    """Estimate one checkpoint's size: the trained weights with their optimizer state, plus any critic and average.

    Args:
        config: the run's configuration.
        num_parameters: the size of the whole model. A critic is assumed to have this size, and is trained in full.
        num_trained: the number of the policy's parameters that are trained. With LoRA, only the adapters count.
    """
    section = config.learner
    weight = 0 if section.stage == 3 else Sharded(section, num_trained).weight  # ZeRO-3 saves only master weights.
    of_each = weight + 2 * FLOAT + (FLOAT if section.stage else 0)
    of_critic = num_parameters * of_each if needs_critic(section) else 0
    return num_trained * (of_each + FLOAT * _keeps_average(config)) + of_critic


def checkpoint_shard_bytes(config: RunConfig, shape: ModelShape) -> float:
    """Return the bytes of policy weights and optimizer state that one rank reads when it loads a checkpoint."""
    return sum(part.num_bytes for part in sharded_policy(config.learner, shape).state() if "gradients" not in part.name)


def max_checkpoints_on_disk(config: RunConfig) -> int:
    """Return the largest number of checkpoints that can be on disk at the same time.

    This is one more than the run keeps, because a new checkpoint is written before an old one is deleted.
    """
    return config.checkpoint.keep + config.checkpoint.keep_best + 1
