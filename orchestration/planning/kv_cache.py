"""Counts the KV cache layer by layer, as vLLM allocates it."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from quorum.configs.schema import RunConfig

BLOCK_TOKENS = 64
"""Tokens in one block of vLLM's KV cache on a GPU.

Every sequence occupies a whole number of blocks, and vLLM reserves one more block for itself.
"""
STATE_BYTES = 4
"""The bytes per element of a recurrent state, which vLLM may keep in float32 whatever the model's precision."""
_RECURRENT_TYPES = ("linear_attention", "mamba", "conv")
_STATE_FIELDS = (
    ("linear_num_value_heads", "linear_key_head_dim", "linear_value_head_dim"),
    ("linear_num_heads", "linear_head_dim", "linear_head_dim"),
    ("mamba_n_heads", "mamba_d_head", "mamba_d_state"),
    ("mamba_num_heads", "mamba_head_dim", "ssm_state_size"),
    ("n_mamba_heads", "mamba_headdim", "mamba_d_state"),
)
"""The configuration fields whose product is the size of a recurrent state, under the names that families use."""


class TokenMixer(NamedTuple):
    """The part of a layer that reads earlier tokens: attention, a recurrent state, both or neither."""

    query_size: int = 0
    """The number of elements in one token's queries, or 0 if the layer has no attention."""
    cached_heads: int = 0
    """The number of heads in the layer's cache. It is 0 if the layer reads another layer's cache."""
    head_size: int = 0
    """The number of cached elements per head and token: a key and a value, or one latent vector."""
    window: float = math.inf
    """The most tokens that a token attends to."""
    is_latent: bool = False
    is_recurrent: bool = False
    state_size: int = 0
    """The number of elements in one sequence's recurrent state."""


def read_mixers(text: Any) -> tuple[tuple[TokenMixer, int], ...]:
    """Return each kind of mixer of the language model with the configuration `text`, and its number of layers."""
    layers = list(text.per_layer_config)
    types = getattr(text, "layer_types", None) or [None] * len(layers)
    num_with_cache = len(layers) - (getattr(text, "num_kv_shared_layers", None) or 0)
    mixers: Counter[TokenMixer] = Counter()
    for index, (layer, layer_type) in enumerate(zip(layers, types, strict=False)):
        mixer = _read_mixer(layer, layer_type)
        mixers[mixer if index < num_with_cache else mixer._replace(cached_heads=0)] += 1
    return tuple(mixers.items())


def has_recurrent_layers(text: Any) -> bool:
    return any(map(_is_recurrent, getattr(text, "layer_types", None) or ()))


def _is_recurrent(layer_type: str | None) -> bool:
    return layer_type is not None and (layer_type in _RECURRENT_TYPES or layer_type.startswith("hybrid"))


def _read_mixer(layer: Any, layer_type: str | None) -> TokenMixer:
    if layer_type in ("mlp", "moe"):
        return TokenMixer()
    state_size = max(math.prod(getattr(layer, name, None) or 0 for name in names) for names in _STATE_FIELDS)
    if layer_type in _RECURRENT_TYPES:
        return TokenMixer(is_recurrent=True, state_size=state_size)
    attention = _read_attention(layer)._replace(window=_window(layer, layer_type))
    if _is_recurrent(layer_type):
        return attention._replace(is_recurrent=True, state_size=state_size)
    return attention


def _read_attention(layer: Any) -> TokenMixer:
    heads = layer.num_attention_heads
    if latent_size := getattr(layer, "kv_lora_rank", None):
        query_size = heads * (layer.qk_nope_head_dim + layer.qk_rope_head_dim)
        return TokenMixer(query_size, 1, latent_size + layer.qk_rope_head_dim, is_latent=True)
    key_size = getattr(layer, "head_dim", None) or layer.hidden_size // heads
    value_size = getattr(layer, "v_head_dim", None) or key_size
    cached_heads = getattr(layer, "num_key_value_heads", None) or heads
    return TokenMixer(heads * key_size, cached_heads, key_size + value_size)


def _window(layer: Any, layer_type: str | None) -> float:
    """Return a layer's window in tokens. Without layer types, a configured window applies to all layers."""
    if layer_type == "chunked_attention":
        return getattr(layer, "attention_chunk_size", None) or math.inf
    if layer_type in (None, "sliding_attention"):
        return getattr(layer, "sliding_window", None) or math.inf
    return math.inf


def cache_element_bytes(config: RunConfig) -> int:
    """Return the bytes per element of the samplers' KV cache. A type with fewer than 8 bits counts as 16 bits."""
    dtype = str(config.rollout.engine.options.get("kv_cache_dtype") or "auto")
    if dtype.startswith(("fp8", "int8")):
        return 1
    return 4 if dtype == "auto" and config.rollout.dtype == "float32" else 2


@dataclass(frozen=True, slots=True)
class KvCache:
    """The size of the cache on one tensor-parallel worker of a sampler."""

    token_bytes: tuple[tuple[float, float], ...]
    """For each kind of attention, its window and the bytes of one token in all of its layers."""
    state_bytes: float
    """The bytes that a sequence of any length takes for its recurrent states."""
    is_predictable: bool
    """Whether vLLM certainly needs no more. Its layout of recurrent states and latent vectors varies by family."""

    @classmethod
    def of(cls, config: RunConfig, mixers: Sequence[tuple[TokenMixer, int]]) -> KvCache:
        workers = config.rollout.tensor_parallel_size
        element_bytes = cache_element_bytes(config)
        token_bytes = []
        num_cached_layers = 0
        for mixer, count in mixers:
            if mixer.cached_heads:
                heads = max(1.0, mixer.cached_heads / workers)  # Heads are replicated if the workers outnumber them.
                token_bytes.append((mixer.window, count * heads * mixer.head_size * element_bytes))
            if mixer.cached_heads or mixer.is_recurrent:
                num_cached_layers += count
        # vLLM enlarges the attention layers' blocks to the size of one state, so every layer takes at least that much.
        state_size = max(mixer.state_size for mixer, _ in mixers)
        return cls(
            token_bytes=tuple(token_bytes),
            state_bytes=STATE_BYTES * state_size * num_cached_layers / workers,
            is_predictable=not any(mixer.is_recurrent or mixer.is_latent for mixer, _ in mixers),
        )

    @property
    def bytes_per_token(self) -> float:
        """The bytes of a token that is inside all windows."""
        return sum(num_bytes for _, num_bytes in self.token_bytes)

    def sequence_bytes(self, num_tokens: float, in_flight: int = 0) -> float:
        """Return the bytes of one sequence. A window also holds the `in_flight` tokens that are being computed."""
        beyond_window = in_flight + BLOCK_TOKENS
        cached = sum(min(num_tokens, window + beyond_window) * num_bytes for window, num_bytes in self.token_bytes)
        return max(1.0, self.state_bytes + cached)
