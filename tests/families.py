"""Tiny random models of the supported model families, with a character-level tokenizer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.integration.tiny_models import VOCABULARY, make_tokenizer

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


def make_family(name: str, **sizes: int) -> Any:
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


def save_family(name: str, directory: Path, **sizes: int) -> Any:
    """Save a family's model and tokenizer to `directory`, and return the model."""
    model = make_family(name, **sizes)
    model.save_pretrained(directory)
    make_tokenizer().save_pretrained(directory)
    return model
