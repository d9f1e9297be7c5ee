"""Numba kernels that write the paged KV cache and attend to it.

The cache has the shape [blocks, KV heads, block size, 2 * head size]. For each block and head, the first half of the
memory holds the keys as [head size, block size], and the second half holds the values as [block size, head size]. With
this layout, both products of attention are sums of contiguous rows.

Each token visits its context block by block, so its result does not depend on the batch or the number of threads.
The kernels do not use Numba's `fastmath`, with which newly compiled code rounds differently from cached code.

The kernels have explicit signatures, which makes every process compile them in the same order. Numba's cache could
otherwise mix up the files of processes that start together.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from llvmlite import binding, ir  # type: ignore[import-untyped]
from numba import intp, njit, types, uint64, void
from numba.core import cgutils
from numba.extending import intrinsic
from torch import Tensor

_OPTIONS: dict[str, Any] = {
    "error_model": "numpy",
    "nogil": True,
    "_nrt": False,  # The kernels allocate nothing, so their array views need no reference counts.
}
_FLOAT16_VALUES = np.arange(2**16, dtype=np.uint16).view(np.float16).astype(np.float32)
"""The value of each float16 bit pattern. Numba has no float16 type."""
_FP8_VALUES = {
    dtype: torch.arange(2**8, dtype=torch.uint8).view(dtype).float().numpy()
    for dtype in (torch.float8_e4m3fn, torch.float8_e5m2)
}
_VALUES = {torch.float16: _FLOAT16_VALUES, **_FP8_VALUES}
_BITS = {1: torch.uint8, 2: torch.uint16, 4: torch.uint32}
_BIT_NAMES = ("uint8", "uint16", "uint32")
_NONE = np.empty(0, np.float32)
"""Stands for an optional array that is absent."""

# ---- Writing the cache


def store(cache: Tensor, keys: Tensor, values: Tensor, slots: Tensor) -> None:
    """Write keys and values [tokens, KV heads, head size] to their slots. A negative slot marks padding."""
    blocks = cache.view(*cache.shape[:2], -1)
    _store(_bits(blocks), _bits(rounded(keys, cache.dtype)), _bits(rounded(values, cache.dtype)), slots.numpy())


def rounded(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """Convert a tensor to `dtype`. FP8 saturates at its largest number, as in vLLM's CUDA kernels."""
    if dtype in _FP8_VALUES:
        largest = torch.finfo(dtype).max
        tensor = tensor.clamp(-largest, largest)
    return tensor.to(dtype)


def _bits(tensor: Tensor) -> Any:
    """View a tensor as an array of unsigned integers, because NumPy has no bfloat16."""
    return tensor.view(_BITS[tensor.itemsize]).numpy()


@njit([f"void({t}[:, :, :], {t}[:, :, :], {t}[:, :, :], int64[:])" for t in _BIT_NAMES], cache=True)
def _store(cache: Any, keys: Any, values: Any, slots: Any) -> None:
    size, half = keys.shape[2], cache.shape[2] // 2
    block_size = half // size
    for token in range(min(len(slots), len(keys))):
        if slots[token] < 0:
            continue
        block, offset = divmod(slots[token], block_size)
        for head in range(keys.shape[1]):
            for d in range(size):
                cache[block, head, d * block_size + offset] = keys[token, head, d]
                cache[block, head, half + offset * size + d] = values[token, head, d]


# ---- Attention


def attend(
    queries: Tensor,
    cache: Tensor,
    block_tables: Tensor,
    query_starts: Tensor,
    lengths: Tensor,
    *,
    window: int | None = None,
    soft_cap: float | None = None,
    slopes: Tensor | None = None,
    sinks: Tensor | None = None,
) -> Tensor:
    """Compute causal attention in float32, on all of torch's threads.

    Args:
        queries: the scaled float32 queries, with the shape [tokens, heads, head size].
        cache: the KV cache, which already holds the keys and values of these tokens.
        block_tables: each request's blocks in the cache.
        query_starts: the index of each request's first query, followed by the number of queries.
        lengths: each request's length in tokens, including its queries.
        window: the number of tokens that a query sees, including its own.
        soft_cap: the limit to which tanh compresses the scores.
        slopes: each head's ALiBi penalty per token of distance.
        sinks: each head's score for an extra token without a value.
    """
    queries = queries.contiguous()
    outputs, softmax = torch.zeros_like(queries), np.empty((*queries.shape[:2], 2), np.float32)
    softmax[..., 0] = -np.inf if sinks is None else sinks.detach().float().numpy()
    softmax[..., 1] = 0 if sinks is None else 1
    _, num_kv_heads, block_size, width = cache.shape
    buffers = np.empty((torch.get_num_threads(), block_size * (1 + width)), np.float32)  # Scores and one block.
    arguments = (
        outputs.numpy(),
        softmax,
        buffers,
        queries.numpy(),
        _bits(cache.as_strided((_span(cache),), (1,))),
        (cache.stride(0), cache.stride(1), num_kv_heads, block_size),
        _VALUES.get(cache.dtype, _NONE),
        block_tables.numpy(),
        query_starts.numpy(),
        lengths.numpy(),
        window or 2**31,
        np.float32(soft_cap or 0),
        _NONE if slopes is None else slopes.numpy(),
    )
    _attend(len(buffers), arguments)
    return outputs.div_(torch.from_numpy(softmax[..., 1:]))


def _span(tensor: Tensor) -> int:
    """Return the number of elements from a tensor's first element to its last one, including any gaps."""
    return 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))


binding.load_library_permanently("libgomp.so.1")  # This is the OpenMP library that torch has loaded.
_thread_index = types.ExternalFunction("omp_get_thread_num", types.int32())
_thread_count = types.ExternalFunction("omp_get_num_threads", types.int32())


@intrinsic
def _run_on_threads(typing: Any, count: Any, arguments: Any) -> Any:
    """Call `_attend_part(*arguments)` on each of at most `count` threads of torch's OpenMP pool.

    A second pool would compete with those threads, because they spin while they wait. Numba's own OpenMP layer needs a
    system library that a machine without a compiler may lack.
    """

    def generate(context: Any, builder: Any, signature: Any, values: Any) -> None:
        int32, call = ir.IntType(32), void(arguments)
        shared = cgutils.alloca_once_value(builder, values[1])
        task = ir.Function(builder.module, ir.FunctionType(ir.VoidType(), [shared.type]), "attend_task")
        task.linkage = "internal"
        body = ir.IRBuilder(task.append_basic_block())
        kernel = context.compile_subroutine(body, lambda arguments: _attend_part(*arguments), call)
        context.call_internal_no_propagate(body, kernel.fndesc, call, [body.load(task.args[0])])
        body.ret_void()
        kind = ir.FunctionType(ir.VoidType(), [task.type, shared.type, int32, int32])
        parallel = cgutils.get_or_insert_function(builder.module, kind, "GOMP_parallel")
        builder.call(parallel, [task, shared, values[0], int32(0)])

    return void(types.int32, arguments), generate


_LANES = 32
"""The number of columns that `_add_columns` keeps in vector registers."""
_LINE_BYTES = 64
"""The size of a processor's cache line. `_add_columns` prefetches one line per row."""


@intrinsic
def _add_columns(
    typing: Any, total: Any, weights: Any, matrix: Any, column: Any, first: Any, end: Any, ahead: Any
) -> Any:
    """Do the work of `_add_rows` for `_LANES` columns. Numba's own loops would store the sums after every row."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> None:
        arrays = zip(signature.args[:3], arguments[:3], strict=True)
        total, weights, matrix = (context.make_array(kind)(context, builder, array) for kind, array in arrays)
        column, first, end, ahead = arguments[3:]
        vector, fused = ir.VectorType(ir.FloatType(), _LANES), ["contract"]

        def address(array: Any, index: Any) -> Any:
            return builder.bitcast(builder.gep(array.data, [index]), vector.as_pointer())

        int32, pointer = ir.IntType(32), cgutils.voidptr_t
        kind = ir.FunctionType(ir.VoidType(), [pointer, int32, int32, int32])
        prefetch = builder.module.declare_intrinsic("llvm.prefetch", [pointer], kind)
        sums = cgutils.alloca_once_value(builder, builder.load(address(total, column), align=4))
        with cgutils.for_range(builder, end, first) as loop:
            line = builder.inttoptr(builder.add(ahead, builder.mul(loop.index, end.type(_LINE_BYTES))), pointer)
            builder.call(prefetch, [line, int32(0), int32(2), int32(1)])  # Read data into the L2 cache.
            scalar = builder.load(builder.gep(weights.data, [loop.index]))
            in_first_lane = builder.insert_element(vector(None), scalar, int32(0))
            weight = builder.shuffle_vector(in_first_lane, vector(None), ir.VectorType(int32, _LANES)(None))
            row = builder.load(address(matrix, builder.add(builder.mul(loop.index, total.nitems), column)), align=4)
            builder.store(builder.fadd(builder.load(sums), builder.fmul(weight, row, flags=fused), flags=fused), sums)
        builder.store(builder.load(sums), address(total, column), align=4)

    return void(total, weights, matrix, intp, intp, intp, intp), generate


@njit(inline="always", **_OPTIONS)
def _add_rows(total: Any, weights: Any, matrix: Any, first: int, end: int, ahead: int) -> None:
    """Add the rows of a flat matrix from `first` to `end` to `total`, each multiplied by its entry in `weights`.

    Meanwhile, prefetch 2 bytes per number of the matrix, from the memory address `ahead`. Otherwise the processor would
    alternate between waiting for a block and computing with it.
    """
    width = len(total)
    for column in range(0, width - _LANES + 1, _LANES):
        _add_columns(total, weights, matrix, column, first, end, ahead + column // _LANES * end * _LINE_BYTES)
    for column in range(width - width % _LANES, width):
        for row in range(first, end):
            total[column] += weights[row] * matrix[row * width + column]


@njit(inline="always", **_OPTIONS)
def _as_float32(bits: Any, value_table: Any, buffer: Any) -> Any:
    """Return the numbers of a cache block in float32. Smaller numbers are converted in `buffer`."""
    if bits.itemsize == 4:
        return bits.view(np.float32)
    if len(value_table):
        for i in range(len(bits)):
            buffer[i] = value_table[bits[i]]
    else:
        widened = buffer.view(np.uint32)
        for i in range(len(bits)):
            widened[i] = bits[i] << 16
    return buffer


@njit(**_OPTIONS)
def _exp(x: Any) -> Any:
    """Compute exp(x) for x <= 0 in float32, to about one unit in the last place. Unlike `np.exp`, this vectorizes."""
    f = np.float32
    x = f(-87) if x < f(-87) else x  # Smaller results would not be normal numbers.
    power = np.floor(x * f(1.4426950408889634) + f(0.5))
    r = x - power * f(0.693359375) + power * f(2.12194440e-4)  # ln 2 is split in two, so the first product is exact.
    series = f(1 / 24) + r * (f(1 / 120) + r * (f(1 / 720) + r * f(1 / 5040)))
    series = f(1) + r * (f(1) + r * (f(1 / 2) + r * (f(1 / 6) + r * series)))
    return series * np.int32((np.int32(power) + 127) << 23).view(np.float32)


@njit(inline="always", **_OPTIONS)
def _score_block(scores: Any, query: Any, keys: Any, soft_cap: float, slope: float, position: int, ahead: int) -> None:
    """Compute a query's scores for all slots of a block. `position` counts from the block's first slot."""
    for token in range(len(scores)):
        scores[token] = 0
    _add_rows(scores, query, keys, 0, len(query), ahead)
    if soft_cap:
        for token in range(len(scores)):
            scores[token] = soft_cap * np.tanh(scores[token] / soft_cap)
    if slope:
        for token in range(len(scores)):
            scores[token] -= slope * (position - token)


@njit(inline="always", **_OPTIONS)
def _add_block(output: Any, softmax: Any, scores: Any, values: Any, first: int, end: int, ahead: int) -> None:
    """Add a block's tokens from `first` to `end` to a query's output, which is not normalized yet.

    `softmax` holds the query's highest score so far and its sum of weights, which are relative to that score.
    """
    highest = softmax[0]
    for token in range(uint64(first), uint64(end)):  # Signed indices could be negative, which prevents vectorization.
        highest = max(highest, scores[token])
    rescale = _exp(softmax[0] - highest)
    total = softmax[1] * rescale
    for token in range(uint64(first), uint64(end)):
        scores[token] = _exp(scores[token] - highest)
    for token in range(uint64(first), uint64(end)):
        total += scores[token]
    softmax[0], softmax[1] = highest, total
    for d in range(len(output)):
        output[d] *= rescale
    _add_rows(output, scores, values, first, end, ahead)


@njit(**_OPTIONS)
def _attend_part(
    outputs: Any,
    softmax: Any,
    buffers: Any,
    queries: Any,
    cache: Any,
    layout: tuple[int, int, int, int],
    value_table: Any,
    block_tables: Any,
    query_starts: Any,
    lengths: Any,
    window: int,
    soft_cap: float,
    slopes: Any,
) -> None:
    """Compute one thread's share of the pairs of a request and a KV head. `attend` describes the arguments.

    `layout` holds the cache's strides between blocks and between heads, its number of heads and its block size.
    """
    part, num_parts = _thread_index(), _thread_count()
    block_stride, head_stride, num_kv_heads, block_size = layout
    heads_per_kv_head, half = queries.shape[1] // num_kv_heads, block_size * queries.shape[2]
    scores, buffer = buffers[part, :block_size], buffers[part, block_size:]
    for pair in range(part, len(lengths) * num_kv_heads, num_parts):
        request, kv_head = divmod(pair, num_kv_heads)
        first_row, end_row = query_starts[request], query_starts[request + 1]
        first_position = lengths[request] - (end_row - first_row)
        for index in range(max(0, first_position + 1 - window) // block_size, -(-lengths[request] // block_size)):
            start = block_tables[request, index] * block_stride + kv_head * head_stride
            block = _as_float32(cache[start : start + 2 * half], value_table, buffer)
            values = block[half:]
            # The products of this block prefetch the following one, piece by piece.
            following = block_tables[request, min(index + 1, (lengths[request] - 1) // block_size)]
            ahead = intp(cache.ctypes.data) + (following * block_stride + kv_head * head_stride) * cache.itemsize
            last_piece = ahead + 2 * half * cache.itemsize - 4 * half
            for row in range(first_row, end_row):
                own = first_position + row - first_row - index * block_size  # The query's position in the block.
                first, end = max(0, own + 1 - window), min(own + 1, block_size)
                if first >= end:
                    continue
                for head in range(kv_head * heads_per_kv_head, (kv_head + 1) * heads_per_kv_head):
                    _score_block(
                        scores, queries[row, head], block, soft_cap, slopes[head] if len(slopes) else 0, own, ahead
                    )
                    _add_block(outputs[row, head], softmax[row, head], scores, values, first, end, ahead + 2 * half)
                    ahead = min(ahead + 4 * half, last_piece)


_ATTEND_SIGNATURES = [
    "void(intp, Tuple((float32[:, :, ::1], float32[:, :, ::1], float32[:, ::1], float32[:, :, ::1], "
    f"{bits}[::1], UniTuple(intp, 4), float32[::1], int32[:, :], int32[:], int32[:], intp, float32, float32[::1])))"
    for bits in _BIT_NAMES
]


@njit(_ATTEND_SIGNATURES, cache=True, **_OPTIONS)
def _attend(num_threads: int, arguments: Any) -> None:
    _run_on_threads(num_threads, arguments)
