"""Replaces the Triton kernels with which vLLM's model runner prepares a batch and records the sampled tokens.

The runner keeps each request's state in one row of several tables. `idx_mapping` gives that row for each request in
the batch, and `query_start_loc` gives the index of each request's first token in the batch. The parameters keep vLLM's
names. Speculative decoding, context parallelism and batches that are padded for CUDA graphs are not supported.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

# ---- Token IDs and positions


def prepare_prefill_inputs(
    input_ids: Tensor,
    next_prefill_tokens: Tensor,
    idx_mapping: Tensor,
    query_start_loc: Tensor,
    all_token_ids: Tensor,
    prefill_len: Tensor,
    num_computed_tokens: Tensor,
) -> None:
    """Copy the scheduled prompt tokens into `input_ids`. Only speculative decoding reads `next_prefill_tokens`."""
    rows, starts = idx_mapping.numpy(), query_start_loc.numpy()
    inputs, tokens, computed = input_ids.numpy(), all_token_ids.numpy(), num_computed_tokens.numpy()[rows]
    for request in np.flatnonzero(computed < prefill_len.numpy()[rows]):
        scheduled = inputs[starts[request] : starts[request + 1]]
        scheduled[:] = tokens[rows[request], computed[request] : computed[request] + len(scheduled)]


def prepare_pos_seq_lens(
    idx_mapping: Tensor, query_start_loc: Tensor, num_computed_tokens: Tensor, pos: Tensor, seq_lens: Tensor
) -> None:
    """Write each token's position to `pos`, and each request's length after this pass to `seq_lens`."""
    count = len(idx_mapping)
    starts, computed = query_start_loc.numpy()[: count + 1], num_computed_tokens.numpy()[idx_mapping.numpy()]
    num_tokens, lengths = np.diff(starts), seq_lens.numpy()
    lengths[:count] = computed + num_tokens
    lengths[count:] = 0
    pos.numpy()[: starts[-1]] = np.arange(starts[-1]) + np.repeat(computed - starts[:-1], num_tokens)


def combine_sampled_and_draft_tokens(
    input_ids: Tensor,
    idx_mapping: Tensor,
    last_sampled_tokens: Tensor,
    query_start_loc: Tensor,
    seq_lens: Tensor,
    prefill_len: Tensor,
    draft_tokens: Tensor,
    cu_num_logits: Tensor,
    num_logits: int,
    num_new_sampled_tokens: int = 1,
) -> Tensor:
    """Copy the last sampled tokens into `input_ids`, and return the index of each request's last token."""
    count, rows = len(idx_mapping), idx_mapping.numpy()
    last = query_start_loc.numpy()[1 : count + 1].astype(np.int64) - 1
    is_decoding = seq_lens.numpy()[:count] > prefill_len.numpy()[rows]
    input_ids.numpy()[last[is_decoding]] = last_sampled_tokens.numpy()[rows[is_decoding], 0]
    return torch.from_numpy(last)


def get_num_sampled_and_rejected(
    num_sampled: Tensor,
    seq_lens: Tensor,
    cu_num_logits: Tensor,
    idx_mapping: Tensor,
    prefill_len: Tensor,
    single_token: bool = False,
) -> tuple[Tensor, Tensor]:
    """Count one sampled token for each request whose prompt is complete, and no rejected tokens."""
    num_sampled.copy_(seq_lens[: len(idx_mapping)] >= prefill_len[idx_mapping])
    return num_sampled, torch.zeros_like(num_sampled)


def post_update(
    idx_mapping: Tensor,
    num_computed_tokens: Tensor,
    last_sampled_tokens: Tensor,
    output_bin_counts: Tensor | None,
    sampled_tokens: Tensor,
    num_sampled: Tensor,
    num_rejected: Tensor,
    query_start_loc: Tensor | None,
    all_token_ids: Tensor,
    total_len: Tensor,
    draft_tokens: Tensor | None = None,
    draft_tokens_out: Tensor | None = None,
) -> None:
    """Append the sampled tokens to their requests' states. A request with a negative row is skipped."""
    count, rows = len(idx_mapping), idx_mapping.numpy()
    is_active = rows >= 0
    if query_start_loc is not None:
        num_computed_tokens.numpy()[rows[is_active]] += np.diff(query_start_loc.numpy()[: count + 1])[is_active]
    has_token = is_active & (num_sampled.numpy()[:count] > 0)
    rows, tokens, lengths = rows[has_token], sampled_tokens.numpy()[:count, 0][has_token], total_len.numpy()
    last_sampled_tokens.numpy()[rows, 0] = tokens
    all_token_ids.numpy()[rows, lengths[rows]] = tokens
    lengths[rows] += 1
    if output_bin_counts is not None:
        output_bin_counts.numpy()[rows, tokens] += 1


# ---- Block tables
#
# These functions take the arguments of Triton kernels, which receive one table per group of layers by its address.


def _table_at(address: Tensor, num_rows: int, width: Tensor) -> NDArray[np.int32]:
    """Return a view of the first rows of the int32 matrix at a memory address."""
    memory = (ctypes.c_int32 * (num_rows * int(width))).from_address(int(address.item()))
    return np.frombuffer(memoryview(memory), np.int32).reshape(num_rows, -1)


def apply_writes(
    output: Tensor,
    stride: Any,
    rows: Tensor,
    columns: Tensor,
    contents: Tensor,
    ends: Tensor,
    groups: Tensor | None,
    **constants: Any,
) -> None:
    """Write consecutive pieces of `contents` into rows of `output`, or into rows of the tables that `groups` names."""
    pieces = np.split(contents.numpy(), ends.numpy())
    for index, (row, column) in enumerate(zip(rows.tolist(), columns.tolist(), strict=True)):
        if groups is None:
            target = output.numpy().reshape(-1)[row * stride :]
        else:
            group = int(groups[index])
            target = _table_at(output[group], row + 1, stride[group])[row]
        target[column : column + len(pieces[index])] = pieces[index]


def gather_block_tables(
    idx_mapping: Tensor, sources: Tensor, targets: Tensor, widths: Tensor, *unused: Any, **constants: Any
) -> None:
    """Copy the batch's rows of each block table.

    Blocks before a sliding window are not masked, because this platform's attention never reads them.
    """
    rows = idx_mapping.numpy()
    for source, target, width in zip(sources, targets, widths, strict=True):
        _table_at(target, len(rows), width)[:] = _table_at(source, int(rows.max()) + 1, width)[rows]


def compute_slot_mappings(
    max_num_tokens: int,
    idx_mapping: Tensor,
    query_start_loc: Tensor,
    positions: Tensor,
    tables: Tensor,
    widths: Tensor,
    block_sizes: Tensor,
    has_slots: Tensor,
    is_sharded: Tensor,
    slot_mappings: Tensor,
    *unused: Any,
    **constants: Any,
) -> None:
    """Write the index of each token's slot in the KV cache to `slot_mappings`, for each group of layers."""
    rows = np.repeat(idx_mapping.numpy(), np.diff(query_start_loc.numpy()[: len(idx_mapping) + 1]))
    slots = slot_mappings.numpy()
    slots[:] = constants["PAD_ID"]
    for group in np.flatnonzero(has_slots.numpy()):
        block_size = int(block_sizes[group])
        columns, offsets = np.divmod(positions.numpy()[: len(rows)], block_size)
        blocks = _table_at(tables[group], int(rows.max()) + 1, widths[group])[rows, columns]
        slots[group, : len(rows)] = blocks.astype(np.int64) * block_size + offsets


REPLACEMENTS: dict[str, Callable[..., Any]] = {
    "vllm.v1.worker.gpu.input_batch.prepare_prefill_inputs": prepare_prefill_inputs,
    "vllm.v1.worker.gpu.input_batch.prepare_pos_seq_lens": prepare_pos_seq_lens,
    "vllm.v1.worker.gpu.input_batch.combine_sampled_and_draft_tokens": combine_sampled_and_draft_tokens,
    "vllm.v1.worker.gpu.input_batch.get_num_sampled_and_rejected": get_num_sampled_and_rejected,
    "vllm.v1.worker.gpu.input_batch.post_update": post_update,
    "vllm.v1.worker.gpu.buffer_utils._apply_write_kernel": apply_writes,
    "vllm.v1.worker.gpu.block_table._gather_block_tables_kernel": gather_block_tables,
    "vllm.v1.worker.gpu.block_table._compute_slot_mappings_kernel": compute_slot_mappings,
}
