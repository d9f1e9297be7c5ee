"""Compares each kernel of the CPU platform with vLLM's own kernel, which runs in Triton's interpreter.

Import this module only in a new process with the platform's environment. Triton chooses the interpreter on import.
"""

import copy
import importlib
import pkgutil
from itertools import pairwise
from types import SimpleNamespace
from unittest import mock

import torch
import vllm.v1.worker.cpu.shm  # noqa: F401 - lets the model runner's buffers live on a CPU
from torch.testing import assert_close
from vllm.ir.op import IrOp
from vllm.platforms import current_platform
from vllm.triton_utils import tl
from vllm.triton_utils.dispatcher import KernelOverride

from quorum.rollout.cpu_platform import layers, paged_attention, recurrent, sampling
from quorum.rollout.cpu_platform.platform import replacements

current_platform.import_ir_kernels()
REPLACEMENTS = replacements()
CHECKS = {}
"""The check of each kernel, by the last part of its name."""


def checks(*names):
    def register(check):
        CHECKS.update(dict.fromkeys(names, check))
        return check

    return register


def run_check(name):
    torch.manual_seed(0)
    CHECKS[name](name)


def replaced_names():
    fused = [name for name, op in IrOp.registry.items() if "numba" in op.impls]
    return [path.rpartition(".")[2] for path in REPLACEMENTS] + fused


def path_of(name):
    [path] = [path for path in REPLACEMENTS if path.endswith(f".{name}")]
    return path


def both(name):
    """Return vLLM's function or kernel, and its replacement as vLLM would install it."""
    original = pkgutil.resolve_name(path_of(name))
    return original, KernelOverride(original, REPLACEMENTS[path_of(name)])


def assert_same_effect(name, *arguments, **options):
    """Call both functions on copies of the arguments, and compare their results and the arguments afterwards."""
    effects = []
    for function in both(name):
        copies = copy.deepcopy(arguments)
        effects.append((function(*copies, **options), copies))
    assert_close(*effects)


def assert_same_result(name, call):
    """Compare the results of `call` with and without the replacement of a kernel that it launches."""
    expected = call()
    with mock.patch(path_of(name), both(name)[1]):
        assert_close(call(), expected)


def gpu_module(name):
    """Import a copy of a module that would select compiled CPU operators in place of its Triton kernels."""
    spec = importlib.util.find_spec(name)
    module = importlib.util.module_from_spec(spec)
    with mock.patch.object(type(current_platform), "is_cpu", return_value=False):
        spec.loader.exec_module(module)
    return module


def ints(*values):
    return torch.tensor(values, dtype=torch.int32)


def random_ints(*shape):
    return torch.randint(1, 50, shape, dtype=torch.int32)


# ---- The batch. Its requests decode, start a prompt, continue a prompt and finish a prompt.

ROWS, STARTS = ints(4, 0, 2, 5), ints(0, 1, 4, 9, 11)
COMPUTED, PROMPT_LENGTHS, LENGTHS = ints(0, 9, 6, 9, 13, 7), ints(8, 9, 20, 9, 10, 9), ints(14, 3, 11, 9)
LOGIT_STARTS = ints(0, 1, 2, 3, 4)


@checks("prepare_prefill_inputs")
def check_prompt_tokens(name):
    tokens, inputs = random_ints(6, 24), random_ints(12).repeat(2, 1)
    for function, written in zip(both(name), inputs, strict=True):
        function(written, random_ints(1, 6), ROWS, STARTS, tokens, PROMPT_LENGTHS, COMPUTED)
    assert_close(*inputs)


@checks("prepare_pos_seq_lens")
def check_positions(name):
    assert_same_effect(name, ROWS, STARTS, COMPUTED, random_ints(12).long(), random_ints(6))


@checks("combine_sampled_and_draft_tokens")
def check_sampled_inputs(name):
    latest, drafts = random_ints(6, 1).long(), random_ints(6, 0).long()
    assert_same_effect(name, random_ints(12), ROWS, latest, STARTS, LENGTHS, PROMPT_LENGTHS, drafts, LOGIT_STARTS, 4)


@checks("get_num_sampled_and_rejected")
def check_counts(name):
    assert_same_effect(name, random_ints(4), LENGTHS, LOGIT_STARTS, ROWS, PROMPT_LENGTHS, single_token=True)


@checks("post_update")
def check_recorded_tokens(name):
    latest, sampled = random_ints(6, 1).long(), random_ints(4, 1).long()
    for rows, counts, starts in [(ROWS, random_ints(6, 50), STARTS), (ints(4, -1, 2, 5), None, None)]:
        new = sampled, ints(1, 0, 0, 1), ints(0, 0, 0, 0), starts
        assert_same_effect(name, rows, COMPUTED, latest, counts, *new, random_ints(6, 24), PROMPT_LENGTHS)


@checks("_apply_write_kernel", "_gather_block_tables_kernel", "_compute_slot_mappings_kernel")
def check_block_tables(name):
    from vllm.v1.worker.gpu.block_table import BlockTables

    def fill_and_read(block_sizes, **options):
        tables = BlockTables(block_sizes, 6, 16, [8] * len(block_sizes), torch.device("cpu"), **options)
        for first, overwrite in ((0, True), (3, False)):
            for row in ROWS.tolist():
                blocks = [list(range(size * row + first, size * row + first + 3)) for size in block_sizes]
                tables.append_block_ids(row, blocks, overwrite)
            tables.apply_staged_writes()
        positions = torch.tensor([13, 0, 1, 2, 6, 7, 8, 9, 10, 7, 8])
        return tables.gather_block_tables(ROWS, 4), tables.compute_slot_mappings(ROWS, STARTS, positions, 16)

    assert_same_result(name, lambda: fill_and_read([4]))
    assert_same_result(name, lambda: fill_and_read([4, 8, 16], slot_mapping_enabled=[True, True, False]))


# ---- Sampling


@checks("apply_temperature", "apply_min_p")
def check_logit_changes(name):
    assert_same_effect(name, torch.randn(4, 1500), ROWS, torch.tensor([0.0, 0.9, 0.3, 0.9, 1.0, 0.05]))


@checks("apply_top_k_top_p")
def check_truncation(name):
    """vLLM's kernel synchronizes its programs, which the interpreter runs one by one. Compare with the definition."""
    logits, k, p = torch.randn(3, 200) * 3, ints(5, 200, 40), torch.tensor([1.0, 0.5, 0.9])
    for top_k, top_p in [(k, p), (k, None), (None, p)]:
        for row, masked in enumerate(both(name)[1](logits.clone(), top_k, top_p)):
            values, tokens = logits[row].topk(200 if top_k is None else int(k[row]))
            before = values.softmax(0).cumsum(0) - values.softmax(0)
            kept = tokens if top_p is None or p[row] == 1 else tokens[before < p[row]]
            assert masked.isfinite().nonzero()[:, 0].tolist() == sorted(kept.tolist())


@checks("compute_token_logprobs")
def check_log_probabilities(name):
    with mock.patch.object(sampling, "_LOGITS_PER_THREAD", 1000):  # Split the rows into several slices.
        assert_same_effect(name, torch.randn(5, 1500) * 5, random_ints(5, 2))


@checks("_ranks_kernel")
def check_ranks(name):
    from vllm.v1.worker.gpu.sample.logprob import compute_topk_scores

    logits, tokens = torch.randn(4, 1500).round(), random_ints(4).long()
    assert_same_result(name, lambda: compute_topk_scores(logits, 0, tokens).selected_token_ranks)


@checks("gumbel_sample")
def check_sampled_tokens(name):
    """The samplers use their seeds differently, so only greedy tokens and the distributions can be equal."""
    logits, temperature = torch.tensor([1.0, -torch.inf, 0.0, -1.0, 1.5]), 0.7

    def sample(function, seeds, positions, temperature):
        rows, temperatures = torch.arange(len(seeds)), torch.full((len(seeds),), temperature)
        inputs = logits.repeat(len(seeds), 1), rows, temperatures, seeds, positions
        return function(*inputs, apply_temperature=True, is_drafting=False)

    def assert_distribution(tokens, probabilities):
        errors = torch.bincount(tokens, minlength=len(probabilities)) / len(tokens) - probabilities
        assert (errors.abs() <= 4 * (probabilities * (1 - probabilities) / len(tokens)).sqrt()).all(), errors

    expected, (theirs, ours) = (logits / temperature).softmax(0), both(name)
    for function, count in ((theirs, 100), (ours, 100_000)):
        assert sample(function, torch.arange(2), torch.arange(2), 0.0).tolist() == [4, 4]
        assert_distribution(sample(function, torch.arange(count), torch.full((count,), 7), temperature), expected)
    # The completions of a group have consecutive seeds. Neighbouring seeds and positions must be independent.
    seeds, positions = torch.arange(100_000) // 100 - 500, torch.arange(100_000) % 100
    tokens = sample(sampling.sample, seeds, positions, temperature)
    for seed_step, position_step in ((1, 0), (0, 1), (1, -1)):
        others = sample(sampling.sample, seeds + seed_step, positions + position_step, temperature)
        assert_distribution(tokens * 5 + others, expected.outer(expected).flatten())


# ---- Fused operators, which vLLM defines in PyTorch


def assert_same_as_native(name, provider, *arguments):
    """Check that vLLM selects `provider` for the arguments, and that the result equals vLLM's definition."""
    op = IrOp.registry[name]
    with current_platform.get_default_ir_op_priority(None).set_priority():
        assert op.dispatch(*arguments).provider == provider
        assert_close(op(*arguments), op.impls["native"].impl_fn(*arguments))


@checks("rms_norm")
def check_norm(name):
    x, weight = torch.randn(5, 3, 200)[..., :75], torch.randn(75)
    x[0] = 0
    assert_same_as_native(name, "numba", x, weight, 0.01)
    assert_same_as_native(name, "native", x, weight, 0.01, 20)
    assert_same_as_native(name, "native", x, None, 0.01)
    assert_same_as_native(name, "native", x.bfloat16(), weight, 0.01)


@checks("rotary_embedding")
def check_rotation(name):
    positions = random_ints(5).long()
    query, key = torch.randn(5, 96).split([64, 32], dim=-1)
    for cache in (torch.randn(50, 16), torch.randn(50, 6)):  # The second one rotates only a part of each head.
        assert_same_as_native(name, "numba", positions, query, key, 16, cache, True)
        assert_same_as_native(name, "native", positions, query, key, 16, cache, False)
        assert_same_as_native(name, "native", positions, query.bfloat16(), key.bfloat16(), 16, cache, True)


# ---- Attention and experts


@checks("attention")
def check_attention(name):
    from vllm.v1.attention.ops.triton_unified_attention import unified_attention

    tables, starts, lengths = ints([3, 1, 6], [2, 0, 0], [5, 4, 0]), ints(0, 1, 6, 43), ints(70, 5, 64)
    for dtype, size, options in [
        (torch.float32, 80, {"window": 20, "sinks": torch.randn(4)}),
        (torch.float32, 32, {"soft_cap": 2.0, "slopes": torch.rand(4)}),
        (torch.bfloat16, 64, {}),
        (torch.float16, 32, {}),
        (torch.float8_e4m3fn, 64, {}),
        (torch.float8_e5m2, 32, {}),
    ]:
        queries, (keys, values) = torch.randn(43, 4, size), torch.randn(2, 7, 32, 2, size).to(dtype).float()
        expected = torch.empty_like(queries)
        unified_attention(
            *(queries, keys, values, expected, starts, 37, lengths, 70, 0.3, True),
            *((options.get("window", 0) - 1, 0), tables, options.get("soft_cap", 0), None, None, None),
            alibi_slopes=options.get("slopes"),
            sinks=options.get("sinks"),
        )
        # Other layers' blocks lie between this layer's, and slots that no token has filled can hold anything.
        cache = torch.full((7, 2, 2, 32, 2 * size), torch.nan).to(dtype)[:, 1]
        for table, length in zip(tables.long(), lengths, strict=True):
            slots = table[torch.arange(length) // 32] * 32 + torch.arange(length) % 32
            paged_attention.store(cache, keys.flatten(0, 1)[slots], values.flatten(0, 1)[slots], slots)
        results = []
        for num_threads in (1, 3):
            torch.set_num_threads(num_threads)
            results.append(paged_attention.attend(queries * 0.3, cache, tables, starts, lengths, **options))
        assert_close(results[0], expected, atol=2e-5, rtol=0)
        assert torch.equal(*results)
        alone = paged_attention.attend(queries[30:31] * 0.3, cache, tables[2:], ints(0, 1), ints(52), **options)
        assert torch.equal(alone[0], results[0][30])


@checks("mla_decode_kvcache_cpu")
def check_latent_attention(name):
    from vllm.v1.attention.ops.triton_decode_attention import decode_attention_fwd

    query, cache, tables, lengths = torch.randn(2, 2, 576), torch.randn(4, 16, 576), ints([3, 1], [2, 0]), ints(21, 16)
    expected, found = torch.zeros(2, 2, 2, 512)
    buffers = expected, torch.zeros(2, 2), tables, lengths, torch.zeros(2, 2, 1, 513)
    decode_attention_fwd(query, cache[:, :, None], cache[:, :, None, :512], *buffers, 1, 0.1, 16, is_mla=True)
    both(name)[1](found, query, cache, 0.1, tables, lengths)
    assert_close(found, expected)


@checks("cpu_fused_moe", "cpu_prepack_moe_weight")
def check_experts(name):
    from vllm.model_executor.layers.fused_moe.fused_moe import invoke_fused_moe_triton_kernel

    x, w13, w2, b13, b2 = (torch.randn(shape) / 4 for shape in [(3, 32), (4, 64, 32), (4, 32, 32), (4, 64), (4, 32)])
    weights, experts = torch.rand(3, 2), ints([0, 3], [3, 1], [1, 0])
    sizes = {"BLOCK_SIZE_M": 16, "BLOCK_SIZE_N": 32, "BLOCK_SIZE_K": 32, "GROUP_SIZE_M": 1, "SPLIT_K": 1}

    def multiply(inputs, matrices, biases, *, is_last):
        result = torch.zeros(3, 2, matrices.shape[1])
        routing = weights, None, experts.flatten(), ints(6 * 16), is_last, 1 if is_last else 2
        options = sizes, tl.float32, False, False, False, False, False
        invoke_fused_moe_triton_kernel(inputs, matrices, result, None, None, *routing, *options, B_bias=biases)
        return result

    gate, up = multiply(x, w13, b13, is_last=False).flatten(0, 1).chunk(2, -1)
    expected, found = multiply(torch.nn.functional.silu(gate) * up, w2, b2, is_last=True).sum(1), torch.empty(3, 32)
    loaded = layers.reset_experts(None, None, w13, w2, SimpleNamespace())
    packed = [layers.keep_expert_layout(one, "vec") for one in loaded]
    layers.run_experts(found, x, *packed, b13, b2, weights, experts, "silu", "vec")
    assert_close(found, expected)


@checks("convert_to_unquantized_kernel_format")
def check_update_of_experts(name):
    """The experts are packed once per update, whether it writes into the parameters or into temporary tensors."""
    x, layer = torch.randn(2, 64), SimpleNamespace()
    w13, w2 = torch.empty(2, 128, 64), torch.empty(2, 64, 64)
    for is_in_place in (True, True, False):
        new_w13, new_w2 = torch.randn_like(w13) / 8, torch.randn_like(w2) / 8
        w13.copy_(new_w13)
        w2.copy_(new_w2)
        both(name)[1](None, None, *((w13, w2) if is_in_place else (new_w13, new_w2)), layer=layer)
        gate, up = (x @ new_w13[1].T).chunk(2, -1)
        expected, found = (torch.nn.functional.silu(gate) * up) @ new_w2[1].T, torch.empty(2, 64)
        with mock.patch.object(layers, "PackedLinear", wraps=layers.PackedLinear) as pack:
            for _ in range(3):
                layers.run_experts(found, x, w13, w2, None, None, torch.ones(2, 1), ints([1], [1]), "silu", "vec")
                assert_close(found, expected)
        assert pack.call_count == 4
        assert w13.count_nonzero() < w13.numel() / 4


@checks("dispatch_cpu_unquantized_gemm")
def check_linear_layers(name):
    """GPUs use cuBLAS here, so compare with PyTorch. The result of a row must not depend on its batch."""
    x, weight, bias = torch.randn(70, 1536), torch.randn(576, 1536) / 40, torch.randn(576)
    layer = SimpleNamespace(weight=weight.clone())
    both(name)[1](layer, remove_weight=True)
    result = layer.cpu_linear(x, layer.weight, bias)
    assert_close(result, torch.nn.functional.linear(x, weight, bias))
    assert layer.weight.shape == weight.shape and layer.weight.count_nonzero() < weight.numel() / 100
    for count in (1, 2, 33):
        assert torch.equal(layer.cpu_linear(x[None, :count], layer.weight, bias), result[None, :count])


# ---- Recurrent layers


@checks("causal_conv1d_update_cpu_vec")
def check_convolution(name):
    update = gpu_module("vllm.model_executor.layers.mamba.ops.causal_conv1d").causal_conv1d_update
    x, states, weight, bias = torch.randn(2, 8), torch.randn(4, 3, 8).transpose(1, 2), torch.randn(8, 4), torch.randn(8)
    for extras in ((bias, "silu"), (None, None)):
        theirs, ours = states.clone(), states.clone()
        expected = update(x.clone(), theirs, weight, *extras, ints(3, 1))
        assert_close((both(name)[1](x, ours, weight, *extras, ints(3, 1)), ours), (expected, theirs))


@checks("selective_state_update_cpu", "mamba_chunk_scan_fwd_cpu")
def check_mamba(name):
    """Two requests with two tokens each go through vLLM's kernel token by token."""
    update = gpu_module("vllm.model_executor.layers.mamba.ops.mamba_ssm").selective_state_update
    (x, z), (B, C), dt = torch.randn(2, 4, 4, 8), torch.randn(2, 4, 2, 16), torch.randn(4, 4)
    A, D, bias, initial, slots = -torch.rand(4), torch.randn(4), torch.randn(4), torch.randn(4, 4, 8, 16), ints(3, 1)
    wide_A, wide_D, wide_bias = A[:, None, None].expand(4, 8, 16), D[:, None].expand(4, 8), bias[:, None].expand(4, 8)
    theirs, ours, (expected, found) = initial.clone(), initial.clone(), torch.zeros(2, 4, 4, 8)
    for t in ([0, 2], [1, 3]):
        inputs, (one, other) = (
            (x[t], dt[t, :, None].expand(2, 4, 8), wide_A, B[t], C[t], wide_D),
            torch.zeros(2, 2, 4, 8),
        )
        update(theirs, *inputs, wide_bias, z[t], True, slots, out=one)
        recurrent.update_mamba(ours, *inputs, z[t], wide_bias, True, slots, None, 0, other, None, None)
        expected[t], found[t] = one, other
    assert_close((found, ours), (expected, theirs))
    states, found = initial[slots], torch.zeros(4, 4, 8)
    recurrent.scan_mamba(found, states, x, torch.nn.functional.softplus(dt + bias), A, B, C, D, z, ints(0, 2, 4))
    assert_close((found, states), (expected, theirs[slots]))


@checks("register_cpu_gdn_attention_ops")
def check_delta_rule(name):
    from vllm.third_party.flash_linear_attention.ops.fused_sigmoid_gating import (
        fused_sigmoid_gating_delta_rule_update as update,
    )

    (query, key), value, (a, b) = torch.randn(2, 3, 2, 16), torch.randn(3, 4, 32), torch.randn(2, 3, 4)
    (A_log, bias), theirs = torch.randn(2, 4) - 1, torch.randn(2, 4, 32, 16)
    ours, expected = theirs[1].clone(), []
    for t in (slice(*ends) for ends in pairwise(range(4))):
        options = {"cu_seqlens": ints(0, 1), "ssm_state_indices": ints(1), "use_qk_l2norm_in_kernel": True}
        inputs = A_log, a[t], b[t], bias, query[None, t], key[None, t], value[None, t]
        expected.append(update(*inputs, initial_state=theirs, **options)[0][0])
    found = recurrent.scan_delta_rule(ours, query, key, value, a, b, A_log, bias)
    assert_close((found, ours), (torch.cat(expected), theirs[1]))
