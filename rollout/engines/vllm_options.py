"""Builds vLLM's engine arguments from per-device defaults and the user's options, and validates those options."""

from __future__ import annotations

import dataclasses
import os
import re
import sys
from collections.abc import Mapping, MutableMapping
from functools import cache
from typing import Any, get_type_hints

from pydantic import ConfigDict, TypeAdapter, ValidationError

from quorum.configs.sections import merged
from quorum.errors import nearest
from quorum.host.machine import FRESH_MEMORY, KEPT_MEMORY, enable_thread_spinning
from quorum.registry import Options
from quorum.sync.wire import select_nccl_interface
from quorum.types import Device
from quorum.utils.hub import model_location

from .. import cpu_platform
from ..engine import SamplerSettings
from ..transfer import ENGINE_NAMES
from ..vllm_patches import backends
from . import vllm_routes
from .vision import model_arguments


class VllmOptions(Options):
    """Extra arguments for vLLM's `AsyncEngineArgs`. `validate_engine_options` checks their names and types."""

    model_config = ConfigDict(extra="allow", frozen=True)


CPU_ENVIRONMENT = cpu_platform.ENVIRONMENT | FRESH_MEMORY
"""The environment variables for vLLM on a CPU. They must be set before vLLM is imported."""
DEVICE_DEFAULTS: dict[Device, dict[str, Any]] = {
    "cpu": {
        "enforce_eager": True,
        "block_size": 32,
        "enable_prefix_caching": True,
        "max_num_seqs": 256,
        "max_num_batched_tokens": 4096,
        # Scheduling ahead would compute one more token for each completion, and a CPU has no idle time to hide it in.
        "async_scheduling": False,
    },
    # These are the limits of vLLM's server on an H100. A bare engine defaults to 128 sequences and 2,048 tokens.
    "cuda": {
        "enable_prefix_caching": True,
        "max_num_seqs": 1024,
        "max_num_batched_tokens": 8192,
        # An extensible cache fills the whole GPU by default, which leaves no room for the buffers of a weight sync.
        "enable_extensible_kv_cache": False,
        # Compute logits in float32, as the learner does. On a CPU this is not set, because vLLM would convert the
        # whole output layer for every token.
        "hf_overrides": {"head_dtype": "float32"},
    },
}
"""The default engine arguments for each device. The user's options override them."""
UNPLANNED_COLOCATED_SHARE = 0.5
"""The fallback fraction of GPU memory for an engine that shares its GPU with the learner.

It applies when the fraction cannot be computed, because the size of the GPU or of the model is unknown.
"""
SCHEDULER = "quorum.rollout.vllm_patches.scheduler.create_scheduler"
SMALL_DECODE_GRAPHS, DECODE_GRAPH_STEP = (1, 2, 4, 8, 16, 32, 48, 64, 96), 64
"""The numbers of sequences for which a decode pass has a CUDA graph, and the distance between the larger ones."""
PREFILL_GRAPHS = (32, 128, 256, 512)
"""The numbers of tokens for which a pass with prompts has a CUDA graph."""
RECEIPT_EXTENSION = "quorum.rollout.transfer.receiver.ReceiptExtension"

OWNED = {
    "model": "model.path",
    "tokenizer": "model.path",
    "revision": "model.revision",
    "trust_remote_code": "model.trust_remote_code",
    "dtype": "rollout.dtype",
    "max_model_len": "rollout.max_model_len",
    "tensor_parallel_size": "rollout.tensor_parallel_size",
    "seed": "run.seed",
    "weight_transfer_config": "sync.backend",
    "logprobs_mode": "Quorum (the learner needs the log-probabilities of the sampling distribution)",
    "generation_config": "Quorum (so that the model's own sampling defaults do not apply)",
    "worker_extension_cls": "Quorum (to acknowledge weight transfers)",
}
"""The vLLM arguments that users may not pass as engine options, because Quorum sets them.

Each name maps to what determines the argument, such as the setting "model.path". Error messages quote that text.
"""
_CHANGING_THE_MODEL = (
    *("hf_config_path", "model_weights", "model_class_overrides", "code_revision", "tokenizer_revision"),
    *("disable_sliding_window", "logits_processors", "masked_token_ids", "watermark_config"),
)
"""The vLLM arguments with which the samplers would run another model than the learner and the export."""


def set_environment(settings: SamplerSettings, environ: MutableMapping[str, str]) -> None:
    """Set the environment variables that vLLM reads on import. Call this before the process first imports vLLM."""
    for name, value in KEPT_MEMORY.items():
        if environ.get(name) == value:  # While the model loads, this setting would retain whole layers.
            del environ[name]
    environ["VLLM_LOGGING_LEVEL"] = "ERROR"
    environ["VLLM_NO_USAGE_STATS"] = "1"
    environ["VLLM_MAX_STOP_STRINGS"] = str(sys.maxsize)  # By default, vLLM refuses a request with more than four.
    environ["PYTHONFAULTHANDLER"] = "1"  # A crash of vLLM's processes then leaves a report, unlike a kill.
    if settings.is_batch_invariant:
        environ["VLLM_BATCH_INVARIANT"] = "1"
    if settings.device == "cuda":
        environ.update(backends.ENVIRONMENT)
        environ.update(backends.toolkit_environment(settings.engine_options))
        environ[backends.PLAIN_WARM_UP] = "0" if settings.uses_top_k_or_p or settings.is_safe else "1"
    if _avoids_flashinfer_all_reduce(settings):
        environ.setdefault("VLLM_ALLREDUCE_USE_FLASHINFER", "0")
    if "TMPDIR" in environ:
        environ["VLLM_RPC_BASE_PATH"] = environ["TMPDIR"]  # vLLM does not remove its socket files.
    ray = sys.modules.get("ray")
    if settings.weight_backend == "nccl" and ray is not None and ray.is_initialized():
        select_nccl_interface(ray.util.get_node_ip_address(), environ)
    if settings.device == "cpu":
        environ.update(CPU_ENVIRONMENT)
        # This limit excludes Intel's AMX instructions, with which a request's results depend on its batch.
        environ.setdefault("ONEDNN_MAX_CPU_ISA", "AVX512_CORE_BF16")
        # Use huge pages in the engine process, which reads every packed weight matrix for each token.
        environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
        environ["VLLM_CPU_OMP_THREADS_BIND"] = settings.cpu_binding or "nobind"
        environ["OMP_NUM_THREADS"] = str(settings.num_threads)
        enable_thread_spinning(environ)


def can_fork(settings: SamplerSettings) -> bool:
    """Return whether vLLM may fork its engine core, which holds if the engine's only worker is in that core.

    Separate CPU workers must be spawned, because OpenMP reads their thread binding when a process starts.
    """
    has_workers = settings.tensor_parallel_size > 1 or "distributed_executor_backend" in settings.engine_options
    return not has_workers and os.environ.get("VLLM_WORKER_MULTIPROC_METHOD") != "spawn"


def _avoids_flashinfer_all_reduce(settings: SamplerSettings) -> bool:
    """Return whether to turn off FlashInfer's all-reduce, which vLLM would silently compile for minutes at startup."""
    match settings.engine_options:
        case {"compilation_config": {"pass_config": {"fuse_allreduce_rms": True}}}:
            return False
    is_on_gpus = settings.device == "cuda" and settings.tensor_parallel_size > 1
    return is_on_gpus and not backends.has_ready_kernels()


def engine_arguments(settings: SamplerSettings) -> dict[str, Any]:
    """Return the arguments for `AsyncEngineArgs`.

    The user's options override the defaults for the device and the model. The arguments that Quorum sets itself
    override both.
    """
    arguments: dict[str, Any] = {"disable_log_stats": True, **DEVICE_DEFAULTS[settings.device]}
    if settings.is_safe:
        arguments["scheduling_policy"] = "priority"  # The weight check's requests still go first.
    else:
        arguments["scheduler_cls"] = SCHEDULER
    if settings.device == "cpu":
        arguments["kv_cache_memory_bytes"] = int(settings.kv_cache_gib * 2**30)
    else:
        arguments |= _gpu_memory_arguments(settings)
    if settings.tensor_parallel_size > 1:
        # Inside a Ray placement group vLLM would otherwise start separate Ray actors.
        arguments["distributed_executor_backend"] = "mp"
    if settings.is_batch_invariant:
        arguments.pop("hf_overrides", None)  # Batch-invariant matrix products cannot output float32.
    if _avoids_flashinfer_all_reduce(settings):
        arguments["compilation_config"] = {"pass_config": {"fuse_allreduce_rms": False}}
    if settings.returns_routes:
        arguments |= vllm_routes.ARGUMENTS
    model = model_location(settings.model, settings.revision)
    arguments = merged(arguments | model_arguments(model, settings.revision), settings.engine_options)
    if settings.device == "cuda":
        arguments = merged(_graph_arguments(arguments), arguments)
    if draft := draft_model(settings.engine_options):
        arguments["speculative_config"] = {**arguments["speculative_config"], "model": model_location(*draft)}
    return arguments | {
        "model": model,
        "revision": settings.revision,
        "trust_remote_code": settings.trust_remote_code,
        "dtype": settings.dtype,
        "max_model_len": settings.max_model_len,
        "tensor_parallel_size": settings.tensor_parallel_size,
        "logprobs_mode": "processed_logprobs",
        "generation_config": "vllm",
        "worker_extension_cls": RECEIPT_EXTENSION,
        "weight_transfer_config": {"backend": ENGINE_NAMES[settings.weight_backend]},
    }


def _graph_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the engine arguments that size the CUDA graphs, apart from the sizes that `arguments` choose.

    vLLM alone stops at 512 sequences, and its finer sizes lengthen the start. It keeps its own sizes with drafts, which
    make the passes several times as wide.
    """
    text, most = str(arguments), arguments["max_num_seqs"]
    if "cudagraph_capture_size" in text or arguments.get("speculative_config"):
        return {}
    decode = [*SMALL_DECODE_GRAPHS, *range(2 * DECODE_GRAPH_STEP, most, DECODE_GRAPH_STEP), most]
    sizes = {}
    if "decode_cudagraph_capture" not in text:
        sizes["decode_cudagraph_capture_request_sizes"] = sorted({min(size, most) for size in decode})
    if "prefill_cudagraph_capture" not in text:
        sizes["prefill_cudagraph_capture_token_sizes"] = list(PREFILL_GRAPHS)
    return {"compilation_config": sizes}


def draft_model(options: Mapping[str, Any]) -> tuple[str, str | None] | None:
    """Return the Hub name and the revision of the draft model that engine options name, or None if they name none."""
    match options:
        # vLLM also takes a method, such as "ngram", or a directory in this place.
        case {"speculative_config": {"model": str(name), **others}} if re.fullmatch(r"\w[\w.-]*/[\w.-]+", name):
            revision = others.get("revision")
            return name, str(revision) if revision else None
    return None


def _gpu_memory_arguments(settings: SamplerSettings) -> dict[str, Any]:
    # A limit that is not set keeps vLLM's default.
    limits = {
        "gpu_memory_utilization": settings.gpu_share,
        "kv_cache_memory_bytes": settings.kv_cache_bytes,
        "max_num_seqs": settings.max_sequences,
    }
    colocated: dict[str, Any] = {
        "gpu_memory_utilization": UNPLANNED_COLOCATED_SHARE,
        "enable_sleep_mode": settings.sleeps,
    }
    if settings.engine_options.get("speculative_config"):
        colocated["sleep_preserve_parameter_names"] = ["draft.*"]  # No weight sync would restore a draft model.
    return (colocated if settings.shares_device else {}) | {name: value for name, value in limits.items() if value}


def validate_engine_options(options: Mapping[str, Any], *, device: str | None = None) -> list[str]:
    """Check engine options against the installed vLLM without starting an engine.

    Args:
        options: the user's option names and values.
        device: with "cpu", options that do not work on a CPU are also rejected.

    Returns:
        One message per problem. Unknown names and wrong types are detected only if vLLM is installed.
    """
    problems = [
        f"rollout.engine.options.{name} would change the model of the samplers, but not that of the learner or the "
        "export. Remove this option. To change the model, edit config.json in a copy of it, and set model.path to that."
        for name in _model_changes(options)
    ]
    known = _argument_types() if set(options) - set(OWNED) else {}
    for name, value in options.items():
        if name in OWNED:
            problems.append(f"rollout.engine.options.{name} is set by {OWNED[name]}. Remove this option.")
        elif known and name not in known:
            close = nearest(name, known)
            hint = f"Did you mean {close!r}?" if close else "See vLLM's list of engine arguments."
            problems.append(f"rollout.engine.options.{name}: vLLM has no engine argument with this name. {hint}")
        elif known:
            problems.extend(_type_problems(name, value, known[name]))
    if device == "cpu" and (speculation := options.get("speculative_config")):
        problems.append(
            f"rollout.engine.options.speculative_config={speculation!r} cannot be used on a CPU, where Quorum has no "
            "kernels for speculative decoding. Remove this option."
        )
    return problems


def _model_changes(options: Mapping[str, Any]) -> list[str]:
    """Return the dotted names of the options that change the model. `head_dtype` changes only its rounding."""
    names = [name for name in _CHANGING_THE_MODEL if options.get(name)]
    if isinstance(overrides := options.get("hf_overrides"), Mapping):
        names += [f"hf_overrides.{key}" for key in overrides if key != "head_dtype"]
    return names


def _type_problems(name: str, value: Any, hint: Any) -> list[str]:
    try:
        adapter = TypeAdapter(hint, config=ConfigDict(arbitrary_types_allowed=True))
    except Exception:  # noqa: BLE001 - vLLM checks the types that pydantic cannot describe.
        return []
    try:
        adapter.validate_python(value, strict=not isinstance(value, (list, dict)))
    except ValidationError as exc:
        wanted = "; ".join(dict.fromkeys(error["msg"] for error in exc.errors()))
        return [f"rollout.engine.options.{name} is {value!r} ({type(value).__name__}): {wanted}"]
    return []


@cache
def _argument_types() -> dict[str, Any]:
    """Return the type of every `AsyncEngineArgs` field by name, or an empty dictionary if vLLM is not installed."""
    try:
        from vllm import AsyncEngineArgs
    except ImportError:
        return {}
    hints = _type_hints(AsyncEngineArgs)
    return {f.name: hints.get(f.name, Any) for f in dataclasses.fields(AsyncEngineArgs)}


def _type_hints(owner: type) -> dict[str, Any]:
    """Return a class's type hints, using `Any` for names that its module imports only for type checking."""
    unknown: dict[str, Any] = {}
    while True:
        try:
            return get_type_hints(owner, localns=unknown)
        except NameError as exc:
            if exc.name is None or exc.name in unknown:
                return {}
            unknown[exc.name] = Any
