"""Keeps vLLM from choosing kernels that need a missing CUDA compiler, and names the back ends that vLLM chose.

FlashInfer compiles most of its kernels with nvcc on first use. vLLM checks for nvcc before it chooses FlashInfer for
experts, norms or sampling, but not for attention or for the fused all-reduce. This module adds that check to vLLM's own
selection, so the next back end that suits each layer is chosen. vLLM skips that selection for a back end that the
user named, so such a back end is never replaced.
"""

from __future__ import annotations

import os
import shutil
from collections import defaultdict
from collections.abc import Iterator
from importlib.util import find_spec
from typing import Any

ENVIRONMENT = {"QUORUM_GPU_SAMPLER": "1"}
"""Marks the processes of a sampler on GPUs. Other programs that use this environment's vLLM stay unchanged."""
READY_KERNELS = "flashinfer_jit_cache"
"""The name of the package that provides FlashInfer's precompiled kernels."""
_NEEDS_COMPILER = "needs nvcc and ninja on PATH, or the kernels of `vllm download-kernels`"
_NATIVE_FP8_CAPABILITY = 89
"""Below compute capability 8.9, vLLM selects Triton's attention for an FP8 cache, which then fails to start."""
_COMPILED_PREFILLS = ("FLASHINFER", "TRTLLM_RAGGED")
"""The back ends for the prefill of latent attention that use FlashInfer."""


def has_ready_kernels() -> bool:
    """Return whether FlashInfer's precompiled kernels are installed."""
    return find_spec(READY_KERNELS) is not None


def avoid_missing_compiler() -> None:
    """Exclude FlashInfer's compiled kernels from vLLM's automatic choices if this node cannot build them.

    vLLM calls this once in each of its processes, through the entry point `vllm.general_plugins`. It must not import
    FlashInfer, which would initialize CUDA before a worker has selected its GPU.
    """
    is_gpu_sampler = ENVIRONMENT.items() <= os.environ.items()
    if not is_gpu_sampler or has_ready_kernels() or _has_compiler():
        return
    from vllm import envs
    from vllm.config.compilation import FI_ALLREDUCE_FUSION_MAX_SIZE_MB
    from vllm.platforms import current_platform

    if not current_platform.is_cuda():  # vLLM reports the missing GPU itself.
        return
    _exclude_compiled_attention(type(current_platform))
    _exclude_compiled_prefills(type(current_platform))
    if not envs.VLLM_ALLREDUCE_USE_FLASHINFER:
        # Qwen3.5 calls the fused all-reduce despite that switch, unless this table has no entry for the GPU.
        FI_ALLREDUCE_FUSION_MAX_SIZE_MB.clear()


def _has_compiler() -> bool:
    from vllm.utils.flashinfer import _flashinfer_nvcc_path

    return _flashinfer_nvcc_path() is not None and shutil.which("ninja") is not None


def _exclude_compiled_attention(platform: Any) -> None:
    """Make `platform` count FlashInfer's attention back ends as invalid, with a reason that vLLM's errors show."""
    find_valid = platform.get_valid_backends.__func__

    def get_valid_backends(cls: Any, device_capability: Any, attn_selector_config: Any, num_heads: Any = None) -> Any:
        candidates, invalid = find_valid(cls, device_capability, attn_selector_config, num_heads)
        valid = []
        for candidate in candidates:
            if "FLASHINFER" in candidate.backend.name:
                invalid[candidate.backend] = (candidate.priority, [_NEEDS_COMPILER])
            else:
                valid.append(candidate)
        cache_dtype = attn_selector_config.kv_cache_dtype or "auto"
        lacks_fp8 = device_capability.to_int() < _NATIVE_FP8_CAPABILITY
        if valid != candidates and cache_dtype.startswith("fp8") and lacks_fp8:
            raise ValueError(
                f"On this GPU, only FlashInfer supports kv_cache_dtype={cache_dtype}, and it {_NEEDS_COMPILER}. "
                "Install those, or remove rollout.engine.options.kv_cache_dtype."
            )
        return valid, invalid

    platform.get_valid_backends = classmethod(get_valid_backends)


def _exclude_compiled_prefills(platform: Any) -> None:
    """Make `platform` prefill latent attention with FlashAttention where it would use FlashInfer."""
    select = platform.get_mla_prefill_backend_cls.__func__

    def get_mla_prefill_backend_cls(cls: Any, mla_selector_config: Any) -> Any:
        from vllm.v1.attention.backends.mla.prefill.registry import MLAPrefillBackendEnum

        chosen = select(cls, mla_selector_config)
        if chosen.get_name() not in _COMPILED_PREFILLS:
            return chosen
        replacement = MLAPrefillBackendEnum.FLASH_ATTN.get_class()
        if replacement.validate_configuration(cls.get_device_capability(), mla_selector_config):
            raise ValueError(f"This model needs the prefill back end {chosen.get_name()}, which {_NEEDS_COMPILER}.")
        return replacement

    platform.get_mla_prefill_backend_cls = classmethod(get_mla_prefill_backend_cls)


def describe_backends(model: Any) -> dict[str, str]:
    """Return the back ends of a vLLM model by the kind of layer, such as {"attention": "FLASH_ATTN"}."""
    names: defaultdict[str, set[str]] = defaultdict(set)
    for layer in model.modules():
        for kind, name in _backends_of(layer):
            names[kind].add(name)
    return {kind: " and ".join(sorted(names[kind])) for kind in sorted(names)}


def _backends_of(layer: Any) -> Iterator[tuple[str, str]]:
    for kind, attribute in (("attention", "attn_backend"), ("latent prefill", "prefill_backend")):
        backend: Any = getattr(layer, attribute, None)
        if hasattr(backend, "get_name"):
            yield kind, backend.get_name()
    if linear_attention := getattr(layer, "gdn_prefill_backend", None):
        yield "linear attention", linear_attention
    method = getattr(layer, "quant_method", None)
    if experts := getattr(method, "experts_cls", None):
        yield "experts", experts.__name__
