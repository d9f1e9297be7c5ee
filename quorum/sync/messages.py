"""The messages that the learner and the samplers exchange during a weight sync."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

_ITEM_BYTES = {"float64": 8, "float32": 4, "bfloat16": 2, "float16": 2, "int64": 8, "int32": 4, "uint8": 1, "int8": 1}


class TensorMeta(NamedTuple):
    """Name, dtype and shape of one tensor in a weight sync."""

    name: str
    dtype: str
    """Name of the torch dtype without the `torch.` prefix, such as "bfloat16" or "float32"."""
    shape: tuple[int, ...]

    @property
    def num_bytes(self) -> int:
        """Size of the tensor in bytes. Raises ValueError if weight sync does not support its dtype."""
        if self.dtype not in _ITEM_BYTES:
            raise ValueError(
                f"tensor {self.name} has dtype {self.dtype!r}, which weight sync does not support. Use one of: "
                f"{', '.join(_ITEM_BYTES)}."
            )
        return math.prod(self.shape) * _ITEM_BYTES[self.dtype]


class AdapterMerge(NamedTuple):
    """Describes how a sampler rebuilds one weight from the base model on disk and a LoRA adapter that it receives."""

    weight: TensorMeta
    """The merged weight as the sampler loads it, in the sampler's dtype."""
    base_dtype: str
    """The dtype of the base weight in the learner. The sampler rounds its copy to this dtype before merging."""
    scale: float | None
    """LoRA scale, alpha / rank, or None if the weight has no adapter."""
    is_transposed: bool
    """Whether the weight is stored with shape [inputs, outputs]."""
    dither_key: int | None = None
    """The seed with which the base weight is dithered before the merge, or None without `learner.dither`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferInit:
    """Parameters with which a sampler joins the process group for weight sync. Rank 0 of the group is the learner.

    The learner broadcasts the weights in batches of tensors, called buckets. Each bucket is sent as one flat uint8
    tensor, in the order that `WeightManifest` lists.
    """

    backend: str
    """Transport to use: "gloo", "nccl" or "ipc"."""
    epoch: int
    """A counter that identifies the weight-sync process group. It increases whenever a sampler joins or leaves."""
    host: str
    port: int
    world_size: int
    """Number of ranks in the group: the learner plus the tensor-parallel workers of all samplers."""
    rank_offset: int
    """Rank of this sampler's first tensor-parallel worker. Its worker number w has the rank `rank_offset + w`."""
    timeout_seconds: float
    options: Mapping[str, Any] = field(default_factory=dict)
    """Options that the learner's weight transfer engine passes to the matching engine in vLLM."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightManifest:
    """The list of tensors that a weight sync sends, split into buckets. Each bucket is sent as one message."""

    version: int
    incarnation: int
    buckets: tuple[tuple[TensorMeta, ...], ...]
    """The tensors to send, in order. Each inner tuple is one bucket, which is sent as a single message."""
    merges: tuple[AdapterMerge, ...] = ()
    """Instructions for rebuilding each model weight from its LoRA adapter, in loading order.

    The tuple is empty if full weights are sent instead of adapters.
    """

    @property
    def tensors(self) -> tuple[TensorMeta, ...]:
        return tuple(meta for bucket in self.buckets for meta in bucket)

    @property
    def num_bytes(self) -> int:
        return sum(meta.num_bytes for meta in self.tensors)


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightUpdate:
    """A request for one sampler to receive and load a new version of the weights."""

    manifest: WeightManifest
    epoch: int
    verify: bool
    """Whether to compute a checksum of every received tensor."""
    timeout_seconds: float
    """The maximum time to wait for each batch of tensors from the learner."""
    keeps_requests: bool = False
    """Whether running completions are paused during the update and then continued with the new weights."""
    kv_cache: Literal["recompute", "keep"] = "recompute"
    """Whether the KV cache of paused completions is recomputed with the new weights or kept."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightReceipt:
    """A sampler's acknowledgement that it has loaded a version of the weights."""

    sampler_id: str
    version: int
    checksums: Mapping[str, str]
    """The checksum of each received tensor, by name. Empty unless the weight update asked for verification."""
    seconds: Mapping[str, float] = field(default_factory=dict)
    """Optional duration of each phase of the update, by name. The built-in engines leave it empty."""
    num_drafted: int = 0
    """Number of draft tokens that an engine plug-in proposed since the last update. Built-in engines report 0."""
    num_accepted: int = 0
    """Number of those draft tokens that the engine's speculative decoding accepted."""
    peak_memory_bytes: int = 0
    """The peak GPU memory of the tensors of the engine's first worker. 0 on a CPU."""


@dataclass(frozen=True, slots=True)
class ScoredText:
    """A text that the learner has scored, with which the driver checks the samplers' weights."""

    sequences: tuple[tuple[int, ...], ...]
    """The token IDs of each sequence, which consists of a prompt and a part of the text."""
    prompt_tokens: int
    """The length of the prompt, which is not scored."""
    logprobs: tuple[float, ...]
    """The learner's log-probability of each token of the text."""
