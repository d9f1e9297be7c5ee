"""Tiny random models of the supported model families, with a character-level tokenizer."""

from __future__ import annotations

import os
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from quorum.bench.models import save_tokenizer
from tests.support.integration.tiny_models import VOCABULARY, make_tokenizer

_ALL = {
    "vocab_size": VOCABULARY,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 320,
    "bos_token_id": 1,
    "eos_token_id": 1,
    "pad_token_id": 0,
}
_EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 32}
_ROUTED = {**_EXPERTS, "n_routed_experts": 4, "n_shared_experts": 1, "first_k_dense_replace": 1, "topk_group": 1}
_LATENT = {"q_lora_rank": 32, "kv_lora_rank": 512, "qk_rope_head_dim": 64, "qk_nope_head_dim": 32, "v_head_dim": 32}

FAMILIES: dict[str, dict[str, Any]] = {
    "llama": {},
    "qwen2": {},
    "qwen3": {"head_dim": 32},
    "gemma3_text": {"head_dim": 32, "sliding_window": 64},
    "mistral": {"head_dim": 32},
    "mixtral": {"head_dim": 32, "num_local_experts": 4, "num_experts_per_tok": 2},
    "qwen3_moe": {"head_dim": 32, "num_experts": 4, "decoder_sparse_step": 1, **_EXPERTS},
    "deepseek_v3": {"n_group": 2, "topk_method": "noaux_tc", "scoring_func": "sigmoid", **_ROUTED, **_LATENT},
    "glm4_moe": {"head_dim": 32, "n_group": 1, **_ROUTED},
}

_MIXED_WINDOWS = {"sliding_window": 20, "layer_types": ["sliding_attention", "full_attention"]}
_LONG_ROPE = {
    "original_max_position_embeddings": 80,
    "rope_parameters": {
        "rope_type": "longrope",
        "rope_theta": 1e4,
        "original_max_position_embeddings": 80,
        "short_factor": [1.0] * 16,
        "long_factor": [1.0 + index for index in range(16)],
    },
}
_MAMBA = {"mamba_n_heads": 4, "mamba_d_head": 32, "mamba_d_state": 16, "mamba_n_groups": 2, "mamba_chunk_size": 16}

SPECIAL_FAMILIES: dict[str, dict[str, Any]] = {
    "phi3": _LONG_ROPE,
    "phimoe": {
        **_LONG_ROPE,
        "rope_parameters": _LONG_ROPE["rope_parameters"] | {"short_mscale": 1.1, "long_mscale": 1.3},
        "num_local_experts": 4,
        "attention_bias": True,
        "lm_head_bias": True,
    },
    "cohere2": {**_MIXED_WINDOWS, "logit_scale": 0.5},
    "qwen2_moe": {**_MIXED_WINDOWS, **_EXPERTS, "use_sliding_window": True, "num_experts": 4},
    "gemma2": {**_MIXED_WINDOWS, "head_dim": 32, "attn_logit_softcapping": 1.0, "final_logit_softcapping": 2.0},
    "gemma4_text": {
        **_MIXED_WINDOWS,
        "head_dim": 32,
        "global_head_dim": 512,
        "num_global_key_value_heads": 1,
        "attention_k_eq_v": True,
        "hidden_size_per_layer_input": 0,
        "final_logit_softcapping": 30.0,
    },
    "llama4_text": {
        "head_dim": 32,
        "intermediate_size_mlp": 96,
        "num_local_experts": 4,
        "no_rope_layers": [1, 0],
        "attention_chunk_size": 32,
        "floor_scale": 8,
    },
    "granitemoehybrid": {
        **_MAMBA,
        "layer_types": ["mamba", "attention"],
        "num_local_experts": 0,
        "logits_scaling": 2.0,
    },
    "gpt_oss": {**_MIXED_WINDOWS, "head_dim": 32, "num_local_experts": 4, "num_experts_per_tok": 2},
    "gpt2": {},
    "falcon": {"alibi": True},
    "lfm3": {"head_dim": 32, "layer_types": ["conv", "full_attention"]},
    "kolibri1": {**_MIXED_WINDOWS, **_EXPERTS, "head_dim": 32, "num_experts": 4, "shared_expert_intermediate_size": 32},
}
"""More families for the tests with a real engine. Each has a kind of layer or a convention that `FAMILIES` lacks."""


def make_family(name: str, **sizes: Any) -> Any:
    """Return a bfloat16 model whose vectors, including norms and router biases, differ from their initial values."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    config = AutoConfig.for_model(name, **{**_ALL, **FAMILIES.get(name, {}), **sizes})
    model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).eval()
    with torch.no_grad():
        for tensor in model.state_dict().values():
            if tensor.dim() == 1:
                tensor.add_(torch.randn_like(tensor) * 0.05)
    return model


def save_family(name: str, directory: Path, **sizes: Any) -> Any:
    """Save a family's model and tokenizer to `directory`, and return the model."""
    model = make_family(name, **sizes)
    model.save_pretrained(directory)
    make_tokenizer().save_pretrained(directory)
    return model


_HYBRID = {
    "vocab_size": 96,
    "head_dim": 64,
    "layer_types": ["linear_attention", "full_attention"],
    "linear_num_key_heads": 1,
    "linear_num_value_heads": 2,
    "linear_key_head_dim": 128,  # vLLM's CPU kernel refuses small heads.
    "linear_value_head_dim": 128,
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 1e7,
        "partial_rotary_factor": 0.25,
        "mrope_interleaved": True,
        "mrope_section": [3, 3, 2],
    },
}
_TOWER = {"depth": 1, "hidden_size": 64, "intermediate_size": 64, "num_heads": 2, "num_position_embeddings": 16}
_IMAGE_TOKENS = {"image_token_id": 92, "video_token_id": 93, "vision_start_token_id": 94, "vision_end_token_id": 95}


def save_qwen3_5(directory: Path, *, has_experts: bool = False, **sizes: Any) -> Path:
    """Save a Qwen3.5 model with one linear-attention layer and one full-attention layer, and return `directory`.

    The layout is that of a vision-language checkpoint. The language model's tensors are named `model.language_model.*`
    and the vision tower's `model.visual.*`. The recurrent state decays slowly, so that a leak of it is visible.
    The dense model has tied embeddings, and the mixture of experts does not.
    """
    import torch
    from transformers import AutoConfig, AutoModelForImageTextToText

    torch.manual_seed(0)
    experts = {**_EXPERTS, "num_experts": 4, "shared_expert_intermediate_size": 32} if has_experts else {}
    config = AutoConfig.for_model(
        "qwen3_5_moe" if has_experts else "qwen3_5",
        text_config={**_ALL, **_HYBRID, **experts, **sizes, "tie_word_embeddings": not has_experts},
        vision_config={**_TOWER, "out_hidden_size": _ALL["hidden_size"], "patch_size": 4},
        tie_word_embeddings=not has_experts,
        **_IMAGE_TOKENS,
    )
    model = AutoModelForImageTextToText.from_config(config, dtype=torch.bfloat16)
    with torch.no_grad():
        for name, tensor in model.state_dict().items():
            if tensor.dim() == 1:
                tensor.add_(torch.randn_like(tensor) * 0.05 - (5 if name.endswith("A_log") else 0))
            elif name.endswith("conv1d.weight"):
                tensor.normal_(std=0.5)
    model.save_pretrained(directory, save_original_format=False)  # A layer's experts stay in one tensor.
    save_tokenizer(directory, size=_HYBRID["vocab_size"])
    return directory


_EMPTY_TORCHVISION = '''
"""Lets vLLM import its Qwen3.5 code, which names torchvision's functions but calls them only for images."""
import sys
from importlib.machinery import ModuleSpec
from unittest import mock

__version__ = "0.28.0"


class Finder:
    def find_spec(self, name, path, target=None):
        return ModuleSpec(name, self, is_package=True) if name.startswith("torchvision.") else None

    def create_module(self, spec):
        return mock.MagicMock(__path__=[], __spec__=spec)

    def exec_module(self, module):
        pass


sys.meta_path.insert(0, Finder())
'''


def environment_with_torchvision(folder: Path) -> dict[str, str]:
    """Return the environment for a process that runs Qwen3.5. A missing torchvision gets a substitute in `folder`."""
    environment = dict(os.environ)
    if find_spec("torchvision") is None:
        (folder / "packages/torchvision").mkdir(parents=True, exist_ok=True)
        (folder / "packages/torchvision/__init__.py").write_text(_EMPTY_TORCHVISION)
        paths = (str(folder / "packages"), os.environ.get("PYTHONPATH"))
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    return environment
