"""Causal attention for sequence packing, in which several sequences are concatenated into one row without padding.

Each token attends only to its own sequence. On a GPU in half precision, one call of a variable-length kernel handles
the whole row. A GPU without that kernel uses `blockwise_attention.py`, and a CPU uses `tiled_attention.py`.

Several sequences may share a prefix, as the completions of a group share their prompt. The prefix is stored once in the
row, and each of those sequences attends to it. A prefix may itself continue another one, such as a system prompt.

This module also implements sequence parallelism, which splits each row across adjacent ranks.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.attention.varlen import varlen_attn

from quorum.errors import DataError

from .. import devices
from .blockwise_attention import ScoreOptions, blockwise_attention
from .sink_attention import KernelLayout, SinkAttention
from .tiled_attention import plan_tiles, tiled_attention

PACKED = "quorum_packed"
"""Name under which `packed_attention` is registered with transformers."""

KINDS = frozenset({"full_attention", "sliding_attention"})
"""The transformers layer types that `packed_attention` supports."""


class AttentionShape(NamedTuple):
    """The properties of an attention layer for which a GPU kernel is compiled."""

    heads: int
    key_heads: int
    head_dim: int
    has_window: bool
    """Whether the layer uses a sliding window."""


FASTER_KERNELS: dict[AttentionShape, Callable[..., Tensor]] = {}
"""Replacements for `variable_length_attention` that passed their check at startup, for each layer shape."""
MIN_TOKENS_FOR_FASTER_KERNEL = 256
"""A row uses a kernel from FASTER_KERNELS only if its longest sequence has more tokens than this.

Shorter sequences gain little, and FlashAttention 4 would compile further kernel variants for them during training.
"""


def contexts_of(lengths: Sequence[int], continues: Sequence[int]) -> list[NDArray[np.int64]]:
    """Return, for each sequence of a packed row, the indices of its prefix's tokens followed by those of its own.

    `Packing` describes the arguments.
    """
    contexts: list[NDArray[np.int64]] = []
    for length, end, parent in zip(lengths, np.cumsum(lengths), continues or (-1,) * len(lengths), strict=True):
        own = np.arange(end - length, end)
        contexts.append(own if parent < 0 else np.concatenate([contexts[parent], own]))
    return contexts


def _with_margins(
    lengths: Sequence[int], contexts: Sequence[NDArray[np.int64]], device: torch.device, width: int
) -> tuple[Tensor, Tensor]:
    """Return the indices of a row in which each sequence follows the last `width` tokens of its prefix.

    A missing token has the index T, which lies behind the row. The second result holds the places of the sequences' own
    tokens in the new row.
    """
    missing = np.full(width, sum(lengths))
    parts = [np.r_[missing, context][-width - length :] for length, context in zip(lengths, contexts, strict=True)]
    margins_before = np.repeat(np.arange(1, len(lengths) + 1), lengths)
    own = np.arange(sum(lengths)) + width * margins_before
    return devices.to_device(np.concatenate(parts), device), devices.to_device(own, device)


class Packing:
    """The layout of the S sequences in a packed row of T tokens.

    This object is passed to the model as a keyword argument, which the model passes on to every layer. A layer
    therefore still has the layout when activation checkpointing reruns the layer in the backward pass.
    """

    def __init__(self, lengths: tuple[int, ...], device: torch.device, continues: tuple[int, ...] = ()) -> None:
        """Compute the position IDs and sequence boundaries of a packed row.

        Args:
            lengths: [S] the length of each sequence. Adjacent sequences of equal length are batched together.
            device: the device that holds the row.
            continues: [S] for each sequence, the index of the earlier sequence that it continues, or -1 if there is
                none. Empty if no prefix is shared.
        """
        contexts = contexts_of(lengths, continues)
        self.lengths = lengths
        self.parents = continues or (-1,) * len(lengths)
        """For each sequence, the index of the sequence that it continues, or -1."""
        self.pasts = tuple(len(context) - length for context, length in zip(contexts, lengths, strict=True))
        """For each sequence, the length of the shared prefix (usually a prompt) that precedes it, or 0."""
        positions = [np.arange(past, past + length) for past, length in zip(self.pasts, lengths, strict=True)]
        self.positions = devices.to_device(np.concatenate(positions)[None], device)
        """[1, T] position ID of each token. If a prompt is packed once for several completions, each completion's
        positions start where that prompt's positions end.
        """
        self.bounds = devices.to_device(np.cumsum([0, *lengths], dtype=np.int32), device)
        """The offset at which each sequence starts, then the total length. Lengths (3, 2) give [0, 3, 5]."""
        self.make_keys = functools.cache(functools.partial(Keys.of, contexts, device))
        self.keys = self.make_keys() if any(self.pasts) else None
        """The indices for copying a shared prefix's keys and values to every sequence that continues the prefix.

        None if no prefix is shared, unless a compiled layer has set them.
        """
        self.max_queries = max(lengths)
        self.max_keys = max(map(sum, zip(self.pasts, lengths, strict=True)))
        """The largest number of keys of any sequence, including its shared prefix."""
        self.tiles = functools.cache(functools.partial(plan_tiles, lengths, contexts))
        """Returns the row's tiles for a given size of the sliding window."""
        self.with_margins = functools.cache(functools.partial(_with_margins, lengths, contexts, device))
        """Returns the indices that put a margin of a given width before each sequence, and those that remove it."""

    @property
    def key_bounds(self) -> Tensor:
        """The offset at which each sequence's keys start, then their total number. Copied prefixes are included."""
        return self.bounds if self.keys is None else self.keys.bounds

    @property
    def kernel_layout(self) -> KernelLayout:
        return KernelLayout(self.bounds, self.key_bounds, self.max_queries, self.max_keys)

    @property
    def runs(self) -> list[tuple[int, int, int]]:
        """The blocks of adjacent, equally shaped sequences. Attention can process each block as one batch.

        A block is (number of sequences, sequence length, length of the shared prefix). For example, sequences of
        lengths 5, 5 and 3 without prefixes give [(2, 5, 0), (1, 3, 0)].
        """
        alike = itertools.groupby(zip(self.lengths, self.pasts, strict=True))
        return [(len(list(run)), length, past) for (length, past), run in alike]


class Keys(NamedTuple):
    """Index tensors for giving each sequence of a packed row its own copy of a shared prefix's keys and values.

    The packed row has T tokens in S sequences, and stores each shared prefix once. Copying turns it into an expanded
    row of K tokens. For example, the packed row [prompt, a, b] expands to [prompt, prompt, a, prompt, b].
    """

    tokens: Tensor
    """Indices that copy a shared prompt's keys and values in front of each of its completions.

    For a prompt at positions 0 and 1, with one-token completions at 2 and 3, they are [0, 1, 0, 1, 2, 0, 1, 3].
    """
    # [K] positions in the expanded row, sorted by the token that they copy. The backward pass uses them to sum the
    # gradients of each token's copies.
    uses: Tensor
    # [T] for each token of the packed row, the index in `uses` at which the positions of its copies begin.
    starts: Tensor
    bounds: Tensor
    """[S + 1] int32 offsets at which the S sequences start, once each has its own copy of its shared prefix.

    The last entry is the total number of tokens, including the copies.
    """

    @classmethod
    def of(cls, contexts: Sequence[NDArray[np.int64]], device: torch.device) -> Keys:
        tokens = np.concatenate(contexts)
        counts = np.bincount(tokens)
        bounds = np.cumsum([0, *map(len, contexts)], dtype=np.int32)
        arrays = (tokens, np.argsort(tokens, kind="stable"), np.cumsum(counts) - counts, bounds)
        return cls(*(devices.to_device(array, device) for array in arrays))

    def of_row(self, states: Tensor) -> Tensor:
        """Copy the keys or values of each shared prefix in front of every sequence that continues the prefix.

        The shape changes from [1, T, heads, head_dim] to [1, K, heads, head_dim], where K includes the copies.
        """
        return _Repeat.apply(states, self.tokens, self.uses, self.starts)


class _Repeat(torch.autograd.Function):
    """An `index_select` over tokens in which indices may repeat, with a fast backward pass.

    The backward pass sums the gradients of all copies of a token in one operation.
    """

    @staticmethod
    def forward(ctx: Any, states: Tensor, tokens: Tensor, uses: Tensor, starts: Tensor) -> Tensor:
        ctx.save_for_backward(uses, starts)
        return states.index_select(1, tokens)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None, None]:
        uses, starts = ctx.saved_tensors
        summed = F.embedding_bag(uses, gradient.flatten(0, 1).flatten(1), starts, mode="sum")
        return summed.unflatten(1, gradient.shape[2:]).unsqueeze(0), None, None, None


def packed_attention(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *,
    packing: Packing | None = None,
    scaling: float | None = None,
    sliding_window: int | None = None,
    softcap: float | None = None,
    s_aux: Tensor | None = None,
    **kwargs: Any,
) -> tuple[Tensor, None]:
    """Compute causal attention within each packed sequence. This implements transformers' `AttentionInterface`.

    Args:
        module: the attention layer.
        query: [1, heads, T, head_dim]
        key: [1, key_heads, T, head_dim], where key_heads divides heads.
        value: has the same shape as `key`.
        attention_mask: must be None, because `packing` determines which tokens attend to each other.
        packing: the layout of the row's sequences, which is required.
        scaling: the factor applied to the attention scores. None means head_dim ** -0.5.
        sliding_window: how many tokens each token attends to, including itself. With None or 0, the configuration
            of `module` decides.
        softcap: if set, each score becomes softcap * tanh(score / softcap).
        s_aux: [heads] the attention sinks, if the model has any.
        **kwargs: other arguments from the model. A position bias raises a TypeError.

    Returns:
        The attention output [1, T, heads, head_dim], and None in place of the attention weights.
    """
    if packing is None:
        raise TypeError("Packed attention needs the `packing` argument. Run the model through learner.model.packed.")
    if attention_mask is not None or kwargs.get("position_bias") is not None:
        raise TypeError("Packed attention does not support attention masks or position biases. Pass None for both.")
    device, window = query.device, sliding_window or configured_window(module)
    if torch.is_autocast_enabled(device.type):  # The rotary embedding returns float32 tensors even under autocast.
        query, key, value = (states.to(torch.get_autocast_dtype(device.type)) for states in (query, key, value))
    q, k, v = (states.transpose(1, 2) for states in (query, key, value))
    scale = query.shape[-1] ** -0.5 if scaling is None else scaling
    if not devices.DEVICES[device.type].has_fast_kernels:
        return tiled_attention(packing.tiles(window), q, k, v, scale, softcap, s_aux), None
    if packing.keys is not None:
        k, v = packing.keys.of_row(k), packing.keys.of_row(v)
    if not _suits_kernel(query, softcap) or not devices.has_varlen_kernel(device, query.dtype):
        return _attention_by_runs(packing, q, k, v, s_aux, ScoreOptions(scale, window, softcap)), None
    if s_aux is not None:
        rows = [states.squeeze(0) for states in (q, k, v)]
        return SinkAttention.apply(*rows, s_aux, packing.kernel_layout, scale, _window_size(window)).unsqueeze(0), None
    return choose_kernel(packing, q, v, window)(packing, q, k, v, scaling, window), None


def is_traceable(query: Tensor, options: Mapping[str, Any]) -> bool:
    """Return whether a call of `packed_attention` needs only torch's kernel, which a compiled graph can contain."""
    device = query.device
    dtype = torch.get_autocast_dtype(device.type) if torch.is_autocast_enabled(device.type) else query.dtype
    has_kernel = _suits_kernel(query, options.get("softcap")) and devices.has_varlen_kernel(device, dtype)
    return has_kernel and options.get("s_aux") is None and not FASTER_KERNELS


def _suits_kernel(query: Tensor, softcap: float | None) -> bool:
    return softcap is None and query.shape[-1] <= devices.MAX_FLASH_HEAD_DIM


def kernel_shape(module: nn.Module, query: Tensor, value: Tensor, options: Mapping[str, Any]) -> AttentionShape | None:
    """Return the shape with which a call of `packed_attention` would use the variable-length kernel, or None."""
    if not _suits_kernel(query, options.get("softcap")):
        return None
    window = options.get("sliding_window") or configured_window(module)
    return AttentionShape(query.shape[1], value.shape[1], query.shape[3], window > 0)


def _attention_by_runs(
    packing: Packing, query: Tensor, key: Tensor, value: Tensor, sinks: Tensor | None, options: ScoreOptions
) -> Tensor:
    """Compute attention [1, T, heads, head_dim] with one batch for each of `packing.runs`."""
    counts = [count for count, _, _ in packing.runs]
    sizes = [count * length for count, length, _ in packing.runs]
    key_sizes = [count * (past + length) for count, length, past in packing.runs]
    runs = zip(counts, query.split(sizes, 1), key.split(key_sizes, 1), value.split(key_sizes, 1), strict=True)
    return torch.cat([blockwise_attention(*run, sinks, options) for run in runs], dim=1)


def configured_window(layer: nn.Module) -> int:
    """Return the size of an attention layer's sliding window according to its configuration, or 0 if it has none.

    Some models, such as PhiMoE, put their window only into the attention mask, which packed attention does not get.
    As in vLLM, the window applies to all layers if the configuration lists no layer types.
    """
    if hasattr(layer, "quorum_window"):  # Compiled layers could not share their code if they read their own index.
        return layer.quorum_window
    config = getattr(layer, "config", None)
    kinds, index = getattr(config, "layer_types", None), getattr(layer, "layer_idx", None)
    if kinds and (index is None or kinds[index] != "sliding_attention"):
        return 0
    return getattr(config, "sliding_window", None) or 0


def choose_kernel(packing: Packing, query: Tensor, value: Tensor, window: int) -> Callable[..., Tensor]:
    """Return the fastest checked variable-length kernel for a query and a value of shape [1, tokens, heads, dim].

    `window` is the size of the layer's sliding window, or 0 if it has none.
    """
    if not FASTER_KERNELS or packing.max_queries <= MIN_TOKENS_FOR_FASTER_KERNEL or query.shape[3] != value.shape[3]:
        return variable_length_attention
    shape = AttentionShape(query.shape[2], value.shape[2], query.shape[3], window > 0)
    return FASTER_KERNELS.get(shape, variable_length_attention)


def variable_length_attention(
    packing: Packing, query: Tensor, key: Tensor, value: Tensor, scaling: float | None, window: int
) -> Tensor:
    """Compute attention [1, T, heads, head_dim] for all sequences with one call of torch's FlashAttention 2.

    A sequence with a shared prefix has more keys than queries, because only the keys include the prefix. The kernel
    aligns the causal mask with the last keys, so every query attends to the whole prefix.
    """
    rows = [states.squeeze(0) for states in (query, key, value)]
    options = {"scale": scaling, "window_size": _window_size(window), "enable_gqa": True}
    return varlen_attn(*rows, *packing.kernel_layout, **options).unsqueeze(0)


def _window_size(window: int) -> tuple[int, int]:
    """Return how many earlier and later tokens a query sees, in the terms of the variable-length kernel."""
    return (window - 1, 0) if window else (-1, 0)


# ---- Sequence parallelism (DeepSpeed-Ulysses, arXiv 2309.14509): each packed row is split across adjacent ranks.
#
# All layers except attention work on one rank's slice of the row. Before and after attention, an all-to-all exchanges
# sequence slices for heads, so that each rank attends over complete sequences with a subset of the heads. The outputs
# at completion tokens are then gathered. Every rank in the group sees the values of the full row, but computes
# gradients only for its own slice.

ULYSSES = "quorum_packed_ulysses"
"""Name under which the sequence-parallel attention function is registered with transformers."""


@dataclass(frozen=True)
class Groups:
    """This rank's process groups for sequence parallelism."""

    size: int
    rank: int
    """This rank's index within its sequence-parallel group."""
    sequence: dist.ProcessGroup
    """The sequence-parallel group: the ranks that split one packed row among them."""
    data: dist.ProcessGroup
    """The data-parallel group, which has one rank from each sequence-parallel group.

    Sum statistics over this group, not over all ranks. The ranks of one sequence-parallel group hold the same
    completions, so a sum over all ranks would count each completion several times.
    """


_groups: Groups | None = None


def set_up(size: int, timeout: timedelta) -> None:
    """Create sequence-parallel groups of `size` adjacent ranks. A size of 1 disables sequence parallelism.

    All ranks must call this together, after the default process group is initialized.
    """
    global _groups  # noqa: PLW0603 - process groups are per-process state, as in torch.distributed
    _groups = None
    if size == 1:
        return
    ranks, world_size = dist.get_rank(), dist.get_world_size()
    rows = [list(range(first, first + size)) for first in range(0, world_size, size)]
    columns = [list(range(place, world_size, size)) for place in range(size)]
    made = {tuple(members): dist.new_group(members, timeout=timeout) for members in (*rows, *columns)}
    row, column = tuple(rows[ranks // size]), tuple(columns[ranks % size])
    _groups = Groups(size, ranks % size, made[row], made[column])


def groups() -> Groups | None:
    """Return this rank's sequence-parallel process groups, or None if sequence parallelism is disabled."""
    return _groups


def data_group() -> dist.ProcessGroup | None:
    """Return the process group over which to sum statistics so that each completion is counted once.

    Without sequence parallelism, return None, which torch.distributed takes to mean all ranks.
    """
    return _groups.data if _groups is not None else None


def local_slice(row: Tensor, length: int) -> Tensor:
    """Return the `length` tokens that this rank processes when sequence parallelism splits `row` [1, T] across ranks.

    Without sequence parallelism, `length` equals T and the whole row is returned.
    """
    if row.shape[1] == length:
        return row
    assert _groups is not None, "A row was split although sequence parallelism is disabled."
    return row[:, _groups.rank * length : (_groups.rank + 1) * length]


def sliced_tokens(num_tokens: int) -> NDArray[np.int64]:
    """Return the indices of the tokens in this rank's `Slice` of a row, with -1 for its padding."""
    assert _groups is not None
    length = -(-num_tokens // _groups.size)
    indices = np.arange(_groups.rank * length, (_groups.rank + 1) * length)
    return np.where(indices < num_tokens, indices, -1)


def enable_sequence_parallel(model: Any) -> None:
    """Switch a model to sequence-parallel attention if sequence parallelism is on. Call `choose_attention` first.

    Raises:
        DataError: the model does not support packed attention, or its heads cannot be divided among the ranks.
    """
    if _groups is None:
        return
    if model.config._attn_implementation != PACKED:
        raise DataError(
            f"{type(model).__name__} does not support packed attention, which sequence parallelism requires. Set "
            "learner.sequence_parallel_size to 1."
        )
    size, config = _groups.size, model.config.get_text_config()
    if not KINDS.issuperset(getattr(config, "layer_types", None) or ()):
        raise DataError(
            f"{type(model).__name__} has recurrent layers, which cannot split a sequence across ranks. Set "
            "learner.sequence_parallel_size to 1."
        )
    for layer in config.per_layer_config:
        heads = layer.num_attention_heads
        key_heads = getattr(layer, "num_key_value_heads", None) or heads
        if heads % size or (key_heads % size and size % key_heads):
            raise DataError(
                f"learner.sequence_parallel_size {size} does not fit the model's {heads} attention heads and "
                f"{key_heads} key-value heads. Choose a size that divides the number of attention heads, and that "
                "divides or is a multiple of the number of key-value heads."
            )
    model.set_attn_implementation(ULYSSES)


def sequence_parallel_attention(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, attention_mask: Tensor | None, **kwargs: Any
) -> tuple[Tensor, None]:
    """Compute attention over packed sequences whose tokens are split across ranks (Ulysses sequence parallelism).

    The tensors and the output cover only this rank's tokens. The keyword argument `packing` gives the sequence
    boundaries for the tokens of all ranks.
    """
    assert _groups is not None
    size = _groups.size
    if key.shape[1] % size:
        key, value = (states.repeat_interleave(size // key.shape[1], dim=1) for states in (key, value))
    by_rank = [states.squeeze(0).unflatten(0, (size, -1)).transpose(1, 2) for states in (query, key, value)]
    counts = [states.shape[2] for states in by_rank]
    own_heads = _AllToAll.apply(torch.cat(by_rank, dim=2)).flatten(0, 1)  # [T, heads of this rank, head_dim]
    q, k, v = (states.transpose(0, 1).unsqueeze(0) for states in own_heads.split(counts, dim=1))
    if (sinks := kwargs.get("s_aux")) is not None:
        kwargs["s_aux"] = sinks.chunk(size)[_groups.rank]
    out, _ = packed_attention(module, q, k, v, attention_mask, **kwargs)
    own_tokens = _AllToAll.apply(out.squeeze(0).unflatten(0, (size, -1)))  # [size, T / size, heads of each, head_dim]
    return own_tokens.transpose(0, 1).flatten(1, 2).unsqueeze(0), None


class _AllToAll(torch.autograd.Function):
    """Differentiable all-to-all over the first dimension. Input i goes to rank i, and output i comes from rank i."""

    @staticmethod
    def forward(ctx: Any, parts: Tensor) -> Tensor:
        assert _groups is not None
        parts = parts.contiguous()
        received = torch.empty_like(parts)
        dist.all_to_all_single(received, parts, group=_groups.sequence)
        return received

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return _AllToAll.forward(ctx, gradient)


class Slice:
    """One rank's part of a micro-batch, when sequence parallelism splits the micro-batch's tokens across ranks."""

    def __init__(self, row: Tensor, lengths: Sequence[int], positions: Tensor, targets: Tensor) -> None:
        """Select the tokens that this rank processes.

        `row` [1, T] holds the concatenated sequences, and `lengths` gives their lengths. `targets` holds the token IDs
        to score. `positions` gives, in ascending order, the index in `row` that predicts each target.
        """
        assert _groups is not None
        self._groups = _groups
        length = -(-row.shape[1] // _groups.size)
        padding = length * _groups.size - row.shape[1]
        edges = length * torch.arange(_groups.size + 1, device=positions.device)
        bounds = torch.searchsorted(positions, edges).tolist()
        self._counts = [end - start for start, end in itertools.pairwise(bounds)]
        own = slice(bounds[_groups.rank], bounds[_groups.rank + 1])
        self.inputs = (
            local_slice(nn.functional.pad(row, (0, padding)), length),
            (*lengths, *([padding] if padding else [])),
            positions[own] - _groups.rank * length,
            targets[own],
        )
        """This rank's arguments for `Policy.forward`: (input_ids, lengths, positions, targets).

        Only `lengths` still describes the full row. If the row was padded to divide evenly among the ranks, the padding
        counts as one more sequence.
        """

    def whole(self, values: Tensor) -> Tensor:
        """Concatenate the per-token `values` of all ranks that split this micro-batch, in token order.

        Gradients flow only through the values that this rank passed in.
        """
        padded = nn.functional.pad(values.detach(), (0, max(self._counts) - values.numel()))
        parts = [torch.empty_like(padded) for _ in self._counts]
        dist.all_gather(parts, padded, group=self._groups.sequence)
        parts[self._groups.rank] = values
        return torch.cat([part[:count] for part, count in zip(parts, self._counts, strict=True)])
