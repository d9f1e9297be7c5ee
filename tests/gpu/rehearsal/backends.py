"""Checks the back ends that vLLM chooses for each kind of model and GPU, and that each model can be reloaded."""

from __future__ import annotations

import os
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from quorum.rollout.vllm_patches.backends import describe_backends
from tests.gpu.rehearsal.cuda_models import engine_config, load_model, reload_problems, stand_in_for_gpu
from tests.support.families import SPECIAL_FAMILIES, save_family, save_qwen3_5


@dataclass(frozen=True)
class Node:
    """A GPU and its host's software."""

    capability: int
    """The major version of the compute capability."""
    has_toolkit: bool = False


NODES = {"a100": Node(8), "h100": Node(9), "b200": Node(10), "b200-toolkit": Node(10, has_toolkit=True)}


@dataclass(frozen=True)
class Case:
    """A tiny model, the user's engine options, and the right attention back end on each of `NODES`."""

    family: str
    sizes: dict[str, Any]
    attention: tuple[str, ...] = ("FLASH_ATTN", "FLASH_ATTN", "FLASH_ATTN", "FLASH_ATTN")
    options: dict[str, Any] = field(default_factory=dict)


REFUSED = "refused"
"""Stands for an error that says how to get the only back end that would work."""
_HEADS = {"head_dim": 128}
_EXPERTS = {"moe_intermediate_size": 128}
_LATENT = {"qk_nope_head_dim": 128, "v_head_dim": 128, **_EXPERTS}
_WIDE_LATENT = {"qk_nope_head_dim": 192, "v_head_dim": 256, **_EXPERTS}
_TRITON_ON_A100 = ("TRITON_ATTN", "FLASH_ATTN", "FLASH_ATTN", "FLASH_ATTN")
_LATENT_ATTENTION = ("TRITON_MLA", "FLASH_ATTN_MLA", "CUTLASS_MLA", "CUTLASS_MLA")
CASES = {
    "Qwen3": Case("qwen3", _HEADS),
    "Qwen2": Case("qwen2", {}),
    "Gemma 3": Case("gemma3_text", _HEADS),
    "Qwen3-MoE": Case("qwen3_moe", _HEADS | _EXPERTS),
    "Qwen3.5": Case("qwen3_5", {}),
    "Qwen3.5-MoE": Case("qwen3_5_moe", _EXPERTS),
    "latent attention": Case("deepseek_v3", _LATENT, _LATENT_ATTENTION),
    "wide latent attention": Case("deepseek_v3", _WIDE_LATENT, _LATENT_ATTENTION),
    "sinks": Case("gpt_oss", SPECIAL_FAMILIES["gpt_oss"] | {"head_dim": 64}, _TRITON_ON_A100),
    "large heads": Case("qwen3", {"head_dim": 512}, _TRITON_ON_A100),
    "FP8 cache": Case("qwen3", _HEADS, (REFUSED, "FLASH_ATTN", "FLASH_ATTN", "FLASH_ATTN"), {"kv_cache_dtype": "fp8"}),
    "the user's choice": Case("qwen3", _HEADS, ("FLASHINFER",) * 4, {"attention_backend": "FLASHINFER"}),
}
OTHER_LAYERS = {"experts": "TritonExperts", "latent prefill": "FLASH_ATTN"}
"""The right back ends of other layers, with or without a toolkit. FlashInfer's linear attention needs no toolkit."""


def check_backends(node_name: str) -> dict[str, Any]:
    """Build every case on one of `NODES`, and return the back ends and the problems."""
    node = NODES[node_name]
    results: dict[str, Any] = {}
    problems = []
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        _use_toolkit(folder / "cuda", is_installed=node.has_toolkit)  # vLLM looks for it when it is imported.
        with stand_in_for_gpu(node.capability):
            is_fused = _fuses_all_reduce(_save(CASES["Qwen3.5"], folder / "two-shards"))
            if is_fused:
                problems.append("Qwen3.5 uses FlashInfer's fused all-reduce.")
            for number, (name, case) in enumerate(CASES.items()):
                results[name], found = _check_case(case, node_name, folder / f"model-{number}")
                problems += [f"{name}: {problem}" for problem in found]
    return {**results, "problems": problems}


def _check_case(case: Case, node_name: str, directory: Path) -> tuple[str, list[str]]:
    """Return a description of a case's back ends, and its problems. A case without options is also reloaded."""
    config = engine_config(_save(case, directory), engine_options=case.options)
    expected = {"attention": dict(zip(NODES, case.attention, strict=True))[node_name]}
    try:
        model = load_model(config)
    except ValueError as error:
        is_right = expected["attention"] == REFUSED and "vllm download-kernels" in str(error)
        return f"{REFUSED}: {error}", [] if is_right else [str(error)]
    backends = describe_backends(model)
    expected |= {kind: name for kind, name in OTHER_LAYERS.items() if kind in backends}
    problems = []
    for kind, name in expected.items():
        if backends.get(kind) != name:
            problems.append(f"vLLM chose {backends.get(kind)} for {kind}, instead of {name}.")
    if not case.options:
        problems += reload_problems(model, config)
    return ", ".join(f"{kind} {name}" for kind, name in backends.items()), problems


def _use_toolkit(folder: Path, *, is_installed: bool) -> None:
    """Make vLLM look for the CUDA toolkit only in `folder`, and put stand-ins for its programs there if wanted."""
    programs = folder / "bin"
    programs.mkdir(parents=True)
    os.environ["CUDA_HOME"] = str(folder)
    os.environ["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"
    if is_installed:
        for name in ("nvcc", "ninja"):
            (programs / name).write_text("#!/bin/sh\necho 'Cuda compilation tools, release 13.0, V13.0.88'\n")
            (programs / name).chmod(0o755)


def _save(case: Case, directory: Path) -> Path:
    sizes = {"hidden_size": 256, **case.sizes}
    if case.family.startswith("qwen3_5"):
        save_qwen3_5(directory, has_experts=case.family.endswith("moe"), **sizes)
    else:
        save_family(case.family, directory, **sizes)
    return directory


def _fuses_all_reduce(directory: Path) -> bool:
    """Return whether Qwen3.5 on two GPUs would call FlashInfer's fused all-reduce, given NVLink."""
    engine_config(directory, tensor_parallel_size=2)
    from vllm.model_executor.layers import fused_allreduce_gemma_rms_norm as fused

    states = mock.Mock(is_cuda=True, dtype=torch.bfloat16, shape=(64, 4096), dim=lambda: 2)
    stand_ins = dict.fromkeys(("get_tp_group", "get_tensor_model_parallel_rank", "get_fi_ar_workspace"), mock.Mock())
    with mock.patch.multiple(fused, **stand_ins):
        is_used, _ = fused._can_use_flashinfer(states, 2)
    return bool(is_used)
