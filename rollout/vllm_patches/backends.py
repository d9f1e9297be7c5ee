"""Keeps vLLM from choosing kernels that it would have to compile, and names the back ends that vLLM chose.

FlashInfer compiles most of its kernels with nvcc on first use, which fails if the toolkit is missing or too old for the
GPU. vLLM accepts any nvcc before it chooses FlashInfer for experts, norms or sampling, and checks nothing for attention
or for the fused all-reduce. Without precompiled kernels, this module removes FlashInfer from vLLM's own selection, so
the next back end that suits each layer is chosen. A back end that the user named is never replaced.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from typing import Any

ENVIRONMENT = {"QUORUM_GPU_SAMPLER": "1"}
"""Marks the processes of a sampler on GPUs. Other programs that use this environment's vLLM stay unchanged."""
READY_KERNELS = "flashinfer_jit_cache"
"""The name of the package that provides FlashInfer's precompiled kernels."""
PLAIN_WARM_UP = "QUORUM_PLAIN_WARM_UP"
"""The variable that is "1" if no request will set `top_k` or `top_p`."""
_HIDES_TOOLKIT = "QUORUM_HIDE_TOOLKIT"
_NEEDS_KERNELS = "needs the kernels of `vllm download-kernels`"
_NATIVE_FP8_CAPABILITY = 89
"""Below compute capability 8.9, vLLM selects Triton's attention for an FP8 cache, which then fails to start."""
_COMPILED_PREFILLS = ("FLASHINFER", "TRTLLM_RAGGED")
"""The back ends for the prefill of latent attention that use FlashInfer."""


def toolkit_environment(engine_options: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables that hide the CUDA toolkit from FlashInfer, unless an option names one of its back ends."""
    is_named = any(word in str(engine_options).lower() for word in ("flashinfer", "fuse_allreduce_rms"))
    return {_HIDES_TOOLKIT: "0" if is_named else "1"}


def has_ready_kernels() -> bool:
    """Return whether FlashInfer's precompiled kernels are installed."""
    return find_spec(READY_KERNELS) is not None


def avoid_missing_compiler() -> None:
    """Exclude FlashInfer's compiled kernels from vLLM's automatic choices unless they are installed precompiled.

    Also keep the warm-up from compiling sampling kernels that the run does not use.

    vLLM calls this once in each of its processes, through the entry point `vllm.general_plugins`. It must not import
    FlashInfer, which would initialize CUDA before a worker has selected its GPU.
    """
    if os.environ.get(PLAIN_WARM_UP) == "1":
        _warm_up_without_truncation()
    is_gpu_sampler = ENVIRONMENT.items() <= os.environ.items()
    if not is_gpu_sampler or has_ready_kernels():
        return
    from vllm import envs
    from vllm.config.compilation import FI_ALLREDUCE_FUSION_MAX_SIZE_MB
    from vllm.platforms import current_platform

    if not current_platform.is_cuda():  # vLLM reports the missing GPU itself.
        return
    if os.environ.get(_HIDES_TOOLKIT) == "1":
        _hide_toolkit()
    _exclude_compiled_attention(type(current_platform))
    _exclude_compiled_prefills(type(current_platform))
    if not envs.VLLM_ALLREDUCE_USE_FLASHINFER:
        # Qwen3.5 calls the fused all-reduce despite that switch, unless this table has no entry for the GPU.
        FI_ALLREDUCE_FUSION_MAX_SIZE_MB.clear()


def _warm_up_without_truncation() -> None:
    """Leave top-k and top-p out of vLLM's warm-up, because their Triton kernels are slow to compile."""
    from vllm import SamplingParams

    with_every_feature = SamplingParams.for_sampler_warmup

    def for_sampler_warmup() -> SamplingParams:
        params = with_every_feature()
        params.top_k, params.top_p = 0, 1.0
        return params

    SamplingParams.for_sampler_warmup = staticmethod(for_sampler_warmup)


def _hide_toolkit() -> None:
    from vllm.utils import flashinfer

    flashinfer._flashinfer_nvcc_path = lambda: None
    flashinfer.has_flashinfer.cache_clear()


def _exclude_compiled_attention(platform: Any) -> None:
    """Make `platform` count FlashInfer's attention back ends as invalid, with a reason that vLLM's errors show."""
    find_valid = platform.get_valid_backends.__func__

    def get_valid_backends(cls: Any, device_capability: Any, attn_selector_config: Any, num_heads: Any = None) -> Any:
        candidates, invalid = find_valid(cls, device_capability, attn_selector_config, num_heads)
        valid = []
        for candidate in candidates:
            if "FLASHINFER" in candidate.backend.name:
                invalid[candidate.backend] = (candidate.priority, [_NEEDS_KERNELS])
            else:
                valid.append(candidate)
        cache_dtype = attn_selector_config.kv_cache_dtype or "auto"
        lacks_fp8 = device_capability.to_int() < _NATIVE_FP8_CAPABILITY
        if valid != candidates and cache_dtype.startswith("fp8") and lacks_fp8:
            raise ValueError(
                f"On this GPU, only FlashInfer supports kv_cache_dtype={cache_dtype}, and it {_NEEDS_KERNELS}. "
                "Install those, or remove rollout.engine.options.kv_cache_dtype. To compile them with your CUDA "
                "toolkit, set rollout.engine.options.attention_backend=FLASHINFER."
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
            raise ValueError(f"This model needs the prefill back end {chosen.get_name()}, which {_NEEDS_KERNELS}.")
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
