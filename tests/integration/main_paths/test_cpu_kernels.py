"""Tests each kernel of the CPU platform against vLLM's own, with the cases in `kernel_checks.py`."""

import multiprocessing
import os
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from unittest import mock

import pytest

from quorum.rollout import cpu_platform

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]

MODULE = "__import__('tests.support.integration.kernel_checks', fromlist=['*'])"
KERNELS = (
    "prepare_prefill_inputs",
    "prepare_pos_seq_lens",
    "combine_sampled_and_draft_tokens",
    "get_num_sampled_and_rejected",
    "post_update",
    "_apply_write_kernel",
    "_gather_block_tables_kernel",
    "_compute_slot_mappings_kernel",
    "apply_temperature",
    "apply_min_p",
    "apply_top_k_top_p",
    "compute_token_logprobs",
    "_ranks_kernel",
    "gumbel_sample",
    "rms_norm",
    "rotary_embedding",
    "attention",
    "mla_decode_kvcache_cpu",
    "cpu_fused_moe",
    "cpu_prepack_moe_weight",
    "convert_to_unquantized_kernel_format",
    "dispatch_cpu_unquantized_gemm",
    "causal_conv1d_update_cpu_vec",
    "selective_state_update_cpu",
    "mamba_chunk_scan_fwd_cpu",
    "register_cpu_gdn_attention_ops",
)


@pytest.fixture(scope="module")
def call():
    """Provide a function that calls a function of the checks' module, in a process with Triton's interpreter."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        with mock.patch.dict(os.environ, cpu_platform.ENVIRONMENT):
            pool.submit(int).result(60)  # The first call starts the process.
        yield lambda expression: pool.submit(eval, f"{MODULE}.{expression}").result(500)


@pytest.mark.parametrize("name", KERNELS)
def test_replacement_equals_the_kernel_of_vllm(call, name):
    call(f"run_check({name!r})")


def test_every_replacement_is_checked(call):
    assert set(call("replaced_names()")) == set(KERNELS) - {"attention"}


ATTENTION_HASH = """
import hashlib, torch
from quorum.rollout.cpu_platform.paged_attention import attend
torch.manual_seed(0)
tables, starts, lengths = torch.arange(32).int().view(4, 8), torch.arange(5).int(), torch.full((4,), 250).int()
result = attend(torch.randn(4, 9, 64) / 8, torch.randn(32, 3, 32, 128), tables, starts, lengths)
print(hashlib.sha256(result.numpy()).hexdigest())
"""


def test_newly_compiled_attention_gives_the_same_bits_as_cached_attention(tmp_path):
    environment = os.environ | {"NUMBA_CACHE_DIR": str(tmp_path)}
    first = subprocess.check_output([sys.executable, "-c", ATTENTION_HASH], env=environment, timeout=250)
    assert list(tmp_path.rglob("*_attend*.nbc"))
    assert subprocess.check_output([sys.executable, "-c", ATTENTION_HASH], env=environment, timeout=250) == first
