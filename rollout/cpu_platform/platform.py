"""The platform's class, which configures vLLM and installs the replacement kernels in each worker."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import torch
from vllm.platforms.cpu import CpuPlatform

# The CPU worker binds its memory to a NUMA node through this operator. Linux's default policy is used instead.
_OPERATORS = torch.library.Library("_C", "FRAGMENT")
_OPERATORS.define("init_cpu_memory_env(int[] nodes) -> ()")
_OPERATORS.impl("init_cpu_memory_env", lambda nodes: None, "CompositeExplicitAutograd")
for _name in ("gelu_new", "gelu_fast", "gelu_quick"):  # The activation layers look these up but never call them.
    _OPERATORS.define(f"{_name}(Tensor(a!) out, Tensor input) -> ()")

_LATENT_BLOCK_SIZE = 16
"""The only size of cache blocks, in tokens, that vLLM's CPU backend for latent attention accepts."""


class PortableCpuPlatform(CpuPlatform):
    """vLLM's CPU platform without its compiled extension."""

    @classmethod
    def import_kernels(cls) -> None:
        """Import nothing, because the wheel's extensions need CUDA."""

    @classmethod
    def import_ir_kernels(cls) -> None:
        from . import fused_ops  # noqa: F401 - the import registers the kernels

    @classmethod
    def get_default_ir_op_priority(cls, vllm_config: Any) -> Any:
        from vllm.config.kernel import IrOpPriorityConfig

        fused = ["numba", "native"]
        return IrOpPriorityConfig.with_default(["native"], rms_norm=fused, rotary_embedding=fused)

    @classmethod
    def get_attn_backend_cls(cls, selected_backend: Any, attn_selector_config: Any, num_heads: Any = None) -> str:
        if attn_selector_config.use_sparse:
            raise ValueError("This model has sparse attention, which Quorum cannot run on a CPU. Use a GPU.")
        if attn_selector_config.use_mla:
            return "vllm.v1.attention.backends.mla.cpu_mla.CPUMLABackend"
        return f"{__package__}.attention.PagedAttentionBackend"

    @classmethod
    def check_and_update_config(cls, vllm_config: Any) -> None:
        """Select the CPU worker and PyTorch's operators, and turn off the features that the model lacks on a CPU.

        The inherited method is not called, because it would also turn off asynchronous scheduling.
        """
        if vllm_config.parallel_config.worker_cls == "auto":
            vllm_config.parallel_config.worker_cls = "vllm.v1.worker.cpu_worker.CPUWorker"
        vllm_config.compilation_config.custom_ops = ["none"]
        vllm_config.compilation_config.cudagraph_capture_sizes = []
        vllm_config.kernel_config.enable_jit_warmup = False
        vllm_config.profiler_config.torch_profiler_dump_cuda_time_total = False
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "spawn"  # OpenMP reads its thread binding when a process starts.

        model, cache = vllm_config.model_config, vllm_config.cache_config
        if model is None:
            return
        if model.is_hybrid or model.is_attention_free:  # The recurrent kernels save no states at block boundaries.
            cache.enable_prefix_caching = False
            cache.mamba_block_size = model.max_model_len
        if model.use_mla:  # vLLM's CPU backend for latent attention must see a whole prompt in one pass.
            scheduler = vllm_config.scheduler_config
            scheduler.enable_chunked_prefill = cache.enable_prefix_caching = False
            scheduler.max_num_batched_tokens = max(scheduler.max_num_batched_tokens, model.max_model_len)
            cache.block_size = _LATENT_BLOCK_SIZE

    @classmethod
    def register_triton_kernel_overrides(cls) -> None:
        """Install the replacements. vLLM calls this method in each worker before it loads the model."""
        from vllm.triton_utils.dispatcher import register_kernels

        register_kernels(replacements())


def replacements() -> dict[str, Callable[..., Any]]:
    """Return each replacement, by the full name of the vLLM function or kernel that it replaces."""
    from . import batch, layers, recurrent, sampling  # These modules import vLLM code that needs the platform.

    return batch.REPLACEMENTS | layers.REPLACEMENTS | recurrent.REPLACEMENTS | sampling.REPLACEMENTS
