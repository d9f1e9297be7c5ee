"""The attention backend, which connects vLLM's attention layers to the kernels in `paged_attention.py`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from vllm.v1.attention.backend import AttentionImpl, AttentionMetadataBuilder, AttentionType
from vllm.v1.attention.backends.cpu_attn import CPUAttentionBackend

from .paged_attention import attend, rounded, store

FP8_TYPES = {"fp8": torch.float8_e4m3fn, "fp8_e4m3": torch.float8_e4m3fn, "fp8_e5m2": torch.float8_e5m2}
"""The data type for each FP8 value of `kv_cache_dtype`. The scale is 1, as vLLM's is for an unquantized model."""


@dataclass
class PagedBatch:
    """The description of a batch that the attention layers share. `attend` describes the tensors."""

    num_tokens: int
    block_tables: Tensor
    query_starts: Tensor
    lengths: Tensor


class PagedAttention(AttentionImpl):
    """Causal attention with optional sliding windows, soft-capped scores, ALiBi and sinks."""

    def __init__(
        self,
        num_heads: int,
        head_size: int,
        scale: float,
        num_kv_heads: int,
        alibi_slopes: list[float] | None,
        sliding_window: int | None,
        kv_cache_dtype: str,
        logits_soft_cap: float | None = None,
        attn_type: str = AttentionType.DECODER,
        kv_sharing_target_layer_name: str | None = None,
        sinks: Tensor | None = None,
    ) -> None:
        if attn_type != AttentionType.DECODER:
            raise ValueError(f"This model has {attn_type} attention, which Quorum cannot run on a CPU. Use a GPU.")
        if kv_cache_dtype not in ("auto", "float16", "bfloat16", *FP8_TYPES):
            raise ValueError(
                f"rollout.engine.options.kv_cache_dtype={kv_cache_dtype} cannot be used on a CPU. Set it to fp8, or "
                "remove this option."
            )
        self._fp8_type = FP8_TYPES.get(kv_cache_dtype)
        self.num_heads, self.head_size, self.scale, self.num_kv_heads = num_heads, head_size, scale, num_kv_heads
        self.kv_cache_dtype, self.sliding_window, self.sinks = kv_cache_dtype, sliding_window, sinks
        self._soft_cap = logits_soft_cap
        self._slopes = None if alibi_slopes is None else torch.tensor(alibi_slopes, dtype=torch.float32)

    def do_kv_cache_update(
        self, layer: Any, key: Tensor, value: Tensor, kv_cache: Tensor, slot_mapping: Tensor
    ) -> None:
        store(self._typed(kv_cache), key, value, slot_mapping)

    def _typed(self, kv_cache: Tensor) -> Tensor:
        """View the cache in its data type. vLLM allocates an FP8 cache as bytes."""
        return kv_cache if self._fp8_type is None else kv_cache.view(self._fp8_type)

    def forward(
        self,
        layer: Any,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        kv_cache: Tensor,
        attn_metadata: PagedBatch | None,
        output: Tensor,
        **unused: Any,
    ) -> Tensor:
        if attn_metadata is None:  # vLLM is measuring memory.
            return output
        count = attn_metadata.num_tokens
        queries = query[:count]
        if self._fp8_type == torch.float8_e4m3fn:  # FlashAttention 3 also takes its queries in this type.
            queries = rounded(queries, self._fp8_type)
        output[:count] = attend(
            queries.float() * self.scale,
            self._typed(kv_cache),
            attn_metadata.block_tables,
            attn_metadata.query_starts,
            attn_metadata.lengths,
            window=self.sliding_window,
            soft_cap=self._soft_cap,
            slopes=self._slopes,
            sinks=self.sinks,
        )
        return output


class PagedBatchBuilder(AttentionMetadataBuilder):
    """Builds a `PagedBatch` for each forward pass."""

    def __init__(self, *arguments: Any, **options: Any) -> None:  # The inherited constructor is abstract.
        super().__init__(*arguments, **options)

    def build(self, common_prefix_len: int, common_attn_metadata: Any, fast_build: bool = False) -> PagedBatch:
        batch = common_attn_metadata
        return PagedBatch(batch.num_actual_tokens, batch.block_table_tensor, batch.query_start_loc, batch.seq_lens)


class PagedAttentionBackend(CPUAttentionBackend):
    """A backend with the cache shape and block sizes of vLLM's CPU backend."""

    @staticmethod
    def get_impl_cls() -> type[PagedAttention]:
        return PagedAttention

    @staticmethod
    def get_builder_cls() -> type[PagedBatchBuilder]:
        return PagedBatchBuilder
