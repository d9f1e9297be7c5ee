"""Estimates the memory of a learner rank, a weight transfer and a checkpoint from the model and configuration."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from quorum.configs.schema import LearnerSection, RunConfig
from quorum.learner.batching import (
    MAX_COALESCED_BYTES,
    allows_compiled_layers,
    bucket_elements,
    keeps_logit_gradient,
    needs_critic,
    needs_reference,
)
from quorum.learner.devices import DEVICES
from quorum.learner.micro_batches import MIN_REPEATED_SHARE, micro_batch_tokens, reuse_charge
from quorum.learner.model.layer_memory import TokenBytes, precision_of
from quorum.voting.resolve import needs_scores

from ..cluster.resources import started_teacher
from .shape import ModelShape

FLOAT, HALF = 4, 2
"""Bytes per element in float32 and in 16-bit precision."""
GIB = 2**30

Place = Literal["device", "host"]
Phase = Literal["always", "update", "passes", "forward", "backward", "step", "sync", "score", "load"]
"""The period of a training step during which an allocation exists.

"passes" covers both the forward and the backward pass. "step" is the optimizer step, and "update" covers the passes and
the step. "sync" is the weight transfer. "score" is the extra forward pass in which the learner computes confidence
scores for some vote rules. "load" is the start of a rank, before the first step.
"""
# For each part of a training step, the `Phase` tags of all allocations that exist during that part.
PHASES = {
    "forward": ("always", "update", "passes", "forward"),
    "backward": ("always", "update", "passes", "backward"),
    "step": ("always", "update", "step"),
    "sync": ("always", "sync"),
    "score": ("always", "score"),
    "load": ("always", "load"),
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


# ---- Activation memory of one micro-batch

UNTRACED_FACTOR = 3
"""A layer that cannot be traced is assumed to save this multiple of the inputs and outputs of its weight matrices."""


@dataclass(frozen=True, slots=True)
class MicroBatchSize:
    """The token counts of a rank's largest micro-batch."""

    num_tokens: int
    """The number of tokens that pass through the model."""
    num_completion_tokens: int
    """The number of completion tokens in the micro-batch. Logits are computed only for these."""
    sequence_tokens: int
    """The length of the longest sequence. Attention without a fused kernel needs more memory per token in long ones."""


def largest_micro_batch(config: RunConfig, device: str) -> MicroBatchSize:
    """Return the largest micro-batch that the configuration allows.

    It has very short prompts, because a reused prompt takes a part of the token limit but needs little memory.
    """
    longest = config.data.max_prompt_tokens + config.rollout.max_completion_tokens
    limit = max(longest, micro_batch_tokens(config.learner, device, config.data.max_prompt_tokens))
    tokens = -(-limit // config.learner.sequence_parallel_size)
    return MicroBatchSize(tokens, tokens, longest)


def long_prompt_micro_batch(config: RunConfig, device: str) -> MicroBatchSize:
    """Return the size of a full micro-batch whose prompts and completions all have the maximum length."""
    section = config.learner
    prompt, completion = config.data.max_prompt_tokens, config.rollout.max_completion_tokens
    longest, part = prompt + completion, section.sequence_parallel_size
    tokens = max(longest, micro_batch_tokens(section, device, prompt))
    once = prompt / config.rollout.completions_per_prompt
    if part == 1 and prompt - once > MIN_REPEATED_SHARE * longest:
        num_rows = tokens / (completion + once + (1 - once / prompt) * reuse_charge(prompt, device))
        return MicroBatchSize(math.ceil(num_rows * (completion + once)), math.ceil(num_rows * completion), longest)
    return MicroBatchSize(-(-tokens // part), -(-(tokens * completion // longest) // part), longest)


def token_bytes(section: LearnerSection, shape: ModelShape, length: int, *, on_gpu: bool) -> TokenBytes:
    """Return the activation bytes per token in sequences of `length` tokens. They are guessed if the trace fails."""
    assert shape.layer_memory is not None
    precision = precision_of(section)
    if traced := shape.layer_memory.per_token(precision, "cuda" if on_gpu else "cpu", length):
        return _compiled(traced, shape) if on_gpu and has_compiled_layers(section, shape) else traced
    size = HALF if precision == "bfloat16" else FLOAT
    saved = UNTRACED_FACTOR * size * shape.matrix_features / shape.layers
    return TokenBytes((saved,) * shape.layers, peak=2 * saved, temporary=saved, outside=2 * FLOAT * shape.hidden)


def has_compiled_layers(section: LearnerSection, shape: ModelShape) -> bool:
    """Return whether a rank on a GPU compiles its layers and keeps their activations in bfloat16."""
    if not allows_compiled_layers(section) or precision_of(section) != "bfloat16":
        return False
    return shape.layer_memory is not None and shape.layer_memory.can_compile()


def _compiled(traced: TokenBytes, shape: ModelShape) -> TokenBytes:
    """Return the bytes per token of compiled layers, which recompute the intermediate results of fused operations."""
    most = HALF * shape.compiled_layer_features
    return traced._replace(saved=tuple(min(saved, most) for saved in traced.saved))


def untraced_note(config: RunConfig, shape: ModelShape, *, on_gpu: bool) -> str | None:
    """Return a warning if the run has a learner whose activations are only guessed."""
    layers, device = shape.layer_memory, "cuda" if on_gpu else "cpu"
    if layers is None or config.run.mode == "rollout_only":
        return None
    if layers.per_token(precision_of(config.learner), device, config.max_training_len) is not None:
        return None
    return (
        f"The layers of {shape.name} cannot be traced, so the memory of their activations is only a guess. If the "
        f"learner runs out of memory, lower learner.max_tokens_per_micro_batch. The trace ended with {layers.problem}"
    )


def activations(section: LearnerSection, shape: ModelShape, load: MicroBatchSize, *, on_gpu: bool) -> Iterator[Part]:
    """Yield estimates of the activation memory for a micro-batch whose token counts are `load`.

    There are three: the tensors saved for the backward pass, and the temporary peaks of the forward and backward
    passes.
    """
    each = token_bytes(section, shape, load.sequence_tokens, on_gpu=on_gpu)
    # A buffer of fixed size is needed once per micro-batch, as in one long sequence, and not once per sequence.
    as_one = token_bytes(section, shape, max(load.num_tokens, load.sequence_tokens), on_gpu=on_gpu)
    each = each._replace(peak=min(each.peak, as_one.peak), temporary=min(each.temporary, as_one.temporary))
    state = shape.hidden * (HALF if precision_of(section) == "bfloat16" else FLOAT)
    if section.gradient_checkpointing:  # A layer keeps only its input, and runs again in the backward pass.
        saved = float(shape.layers * state)
        last_layer = 0.0 if section.gradient_checkpointing == "full" else each.saved[-1]  # It is not recomputed.
        in_layer = each.peak
    else:
        saved, last_layer, in_layer = sum(each.saved), 0.0, each.temporary
    kept = (saved + each.outside) * load.num_tokens + state * load.num_completion_tokens
    if on_gpu and keeps_logit_gradient(section):
        width = HALF if section.precision == "bfloat16" else FLOAT
        kept += width * shape.vocabulary * load.num_completion_tokens
    scoring, again = _logits(shape, section, load.num_completion_tokens, on_gpu)
    yield Part("activations kept", kept, phase="passes")
    forward = max(each.temporary * load.num_tokens, scoring)
    yield Part("logits or one layer's forward pass", last_layer * load.num_tokens + forward, phase="forward")
    # Logits are freed before the gradient reaches the layers. Chunked logits are recomputed in the backward pass.
    backward = max(in_layer * load.num_tokens, again)
    yield Part("logits or one layer's gradients", backward, phase="backward")


def _logits(shape: ModelShape, section: LearnerSection, num_tokens: int, on_gpu: bool) -> tuple[float, float]:
    """Estimate the memory for the logits of `num_tokens` tokens, as (forward pass bytes, backward pass bytes)."""
    device = DEVICES["cuda" if on_gpu else "cpu"]
    chunk = max(1, device.max_logits // shape.vocabulary)
    num_chunks = -(-num_tokens // chunk)
    has_equal_chunks = section.stage == 3 or (on_gpu and section.fused_kernels)
    rows = -(-num_tokens // max(1, num_chunks)) if has_equal_chunks else min(num_tokens, chunk)
    width = FLOAT * shape.vocabulary * rows
    # Logits are scored in place. In half precision, the output layer's backward pass rounds a copy of their gradient.
    logits = width + (width / 2 if section.precision == "bfloat16" else 0)
    scoring = logits + 2 * min(width, FLOAT * device.max_scored)
    return scoring, scoring if num_chunks > 1 else logits


# ---- Memory of a learner rank: the state that ZeRO shards (arXiv 1910.02054), unsharded state and one micro-batch.

LIVE_ELEMENTS = 1_000_000_000
"""DeepSpeed's stage3_max_live_parameters: the number of gathered parameters that ZeRO-3 keeps for reuse."""
PREFETCH_ELEMENTS = 50_000_000
"""DeepSpeed's stage3_prefetch_bucket_size: the number of parameters that ZeRO-3 prefetches into one buffer."""

BUCKETS, LOADING = "reduction buckets", "copies while the mixture loads"


@dataclass(frozen=True, slots=True)
class Sharded:
    """Estimates the memory that one rank needs for a model that is trained with ZeRO (the policy or the critic)."""

    section: LearnerSection
    trained: int
    """The number of trainable parameters in the whole model."""
    frozen: int = 0
    is_safe: bool = False
    """Whether the learner is in safe mode, where DeepSpeed keeps the buffers that Quorum's shortcuts avoid."""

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
        if stage and (self.weight < FLOAT or offload != "none" or (self.is_safe and stage < 3)):
            yield Part("master weights", share, place)
        yield Part("Adam's moments", 2 * share, place)

    def gathered(self) -> Iterator[Part]:
        """Yield the memory for the full parameters that ZeRO-3 temporarily gathers or prefetches on a rank."""
        if self.section.stage == 3:
            there = self.frozen or self.trained
            yield Part("gathered", min(LIVE_ELEMENTS, there) * self.weight, phase="passes")
            yield Part("gathered ahead", min(PREFETCH_ELEMENTS, there) * self.weight, phase="forward")


def sharded_policy(config: RunConfig, shape: ModelShape) -> Sharded:
    section, is_safe = config.learner, "learner" in config.safe_parts
    if not section.lora.rank:
        return Sharded(section, shape.num_parameters, is_safe=is_safe)
    return Sharded(section, shape.adapter_parameters(section.lora), shape.num_parameters, is_safe)


def learner_memory(config: RunConfig, shape: ModelShape, *, on_gpu: bool, load: MicroBatchSize | None = None) -> Memory:
    """Estimate the memory of the most heavily loaded learner rank.

    `load` gives the token counts of a micro-batch, and defaults to the largest that the configuration allows. Any
    reference model, critic or moving average is assumed to be as large as the policy.
    """
    section = config.learner
    policy = sharded_policy(config, shape)
    parts = [*policy.state(), *_buckets(policy, shape, on_gpu), *policy.gathered()]
    load = load or largest_micro_batch(config, "cuda" if on_gpu else "cpu")
    has_activations = shape.layer_memory is not None
    if has_activations:
        parts += activations(section, shape, load, on_gpu=on_gpu)
    if precision_of(section) == "autocast":
        parts.append(Part("bfloat16 copies of the weights", HALF * (policy.trained + policy.frozen), phase="passes"))
    if has_activations and needs_scores(config):
        parts.append(Part("scoring pass for the vote", _scoring_bytes(policy, shape, load, on_gpu), phase="score"))
    if on_gpu:
        parts.append(Part("weight transfer buffers", transfer_bytes(config, shape).sender, phase="sync"))
    parts.append(Part(LOADING, _loading_bytes(config, policy, shape), "host", "load"))
    return Memory.of([*parts, *_other_models(config, policy, shape, on_gpu)])


def _loading_bytes(config: RunConfig, policy: Sharded, shape: ModelShape) -> float:
    """Estimate the host memory that a rank needs temporarily to load a mixture. See `learner/model/deferred.py`.

    The rank holds one parameter of the experts at a time, and a copy of it. The other weights stay memory-mapped,
    unless they are converted to float32. The checkpoint is assumed to have 16-bit weights.
    """
    if not shape.num_in_experts:
        return 0.0
    width = FLOAT if keeps_average(config) else policy.weight
    converted = shape.num_parameters - shape.num_in_experts if width == FLOAT else 0
    return width * (2 * shape.largest_in_layers + converted)


def _scoring_bytes(policy: Sharded, shape: ModelShape, load: MicroBatchSize, on_gpu: bool) -> float:
    """Estimate the peak bytes of the gradient-free forward pass that computes confidence scores for voting."""
    layer = token_bytes(policy.section, shape, load.sequence_tokens, on_gpu=on_gpu).peak * load.num_tokens
    logits, _ = _logits(shape, policy.section, load.num_completion_tokens, on_gpu)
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
    is_quantized = config.rollout.has_quantized_weights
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
    if section.stage == 0 or (section.skips_reduction and not policy.is_safe):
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
    if keeps_average(config):
        yield Part("moving average", FLOAT * held)
        yield Part("gathered average", FLOAT * live if kl and is_average else 0, phase="passes")
    if kl and not is_average and not (section.lora.rank and section.kl.reference == "base"):
        yield Part("reference model", policy.weight * held)
        yield Part("gathered reference", policy.weight * live, phase="passes")
    if needs_critic(section):  # The whole critic is trained. Its activations never coexist with the policy's.
        critic = Sharded(section, whole, is_safe=policy.is_safe)
        buffers = (part for part in _buckets(critic, shape, on_gpu) if part.phase == "always")
        for part in (*critic.state(), *buffers, *critic.gathered()):
            yield replace(part, name=f"critic: {part.name}")


def keeps_average(config: RunConfig) -> bool:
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
    return num_trained * (of_each + FLOAT * keeps_average(config)) + of_critic


def checkpoint_shard_bytes(config: RunConfig, shape: ModelShape) -> float:
    """Return the bytes of policy weights and optimizer state that one rank reads when it loads a checkpoint."""
    return sum(part.num_bytes for part in sharded_policy(config, shape).state() if "gradients" not in part.name)
