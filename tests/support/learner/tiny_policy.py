"""A tiny model and a batch for tests of the policy and its kernels."""

from __future__ import annotations

import torch
import transformers


def tiny_model(kind=transformers.Qwen2Config, **settings):
    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
    config = kind(**{**sizes, "num_attention_heads": 2, "num_key_value_heads": 1, **settings})
    return transformers.AutoModelForCausalLM.from_config(config).float()


IDS = torch.tensor([[3, 4, 5, 6, 7, 8, 9, 10]])
BATCH = (IDS, (5, 3), torch.tensor([1, 2, 3, 6]), torch.tensor([5, 6, 7, 10]))
"""The policy inputs (token IDs, lengths, positions, targets)."""
