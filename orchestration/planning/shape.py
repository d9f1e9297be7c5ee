"""A model's sizes from its config.json: parameters counted on the meta device, no weights read."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from quorum.configs.learner_sections import LoraSection
from quorum.configs.schema import ModelSection
from quorum.data.model_files import require_hub, require_there
from quorum.errors import ConfigError, DataError

KEEPING = ("full_attention", "sliding_attention", "chunked_attention")
"""transformers' kinds of layers that keep keys and values; linear attention and the like keep a state of fixed size."""

_EXPERTS = ".experts."
"""In the names of their parameters."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelShape:
    """What memory and arithmetic follow from."""

    name: str
    hidden: int
    layers: int
    heads: int
    kv_heads: int
    head_dim: int
    intermediate: int
    vocabulary: int
    parameters: tuple[tuple[str, tuple[int, ...]], ...]
    """(name, shape) of every parameter, tied ones once."""
    linears: tuple[tuple[str, int, int], ...]
    """(name, inputs, outputs) of the linear layers but the output layer: those that adapters go on."""
    kv_layers: int
    """Layers that keep keys and values. Those that attend within a window count whole: up to the window they keep every
    token."""
    used_experts: float = 1.0
    """Share of the experts that compute a token."""

    @property
    def num_parameters(self) -> int:
        return sum(math.prod(shape) for _, shape in self.parameters)

    @property
    def num_active(self) -> float:
        """Parameters that compute a token, the output layer's too: of a mixture's experts those that it is sent to."""
        experts = sum(math.prod(shape) for name, shape in self.parameters if _EXPERTS in name)
        return self.num_parameters - self.num_input_embedding - (1 - self.used_experts) * experts

    @property
    def num_published(self) -> int:
        """Tensors that samplers get: transformers keeps a layer's experts in one, and saves each by itself."""
        return sum(_saved_as(name, shape) for name, shape in self.parameters)

    @property
    def largest_published(self) -> int:
        """The number of elements in the largest tensor that is sent to the samplers."""
        return max(math.prod(shape) // _saved_as(name, shape) for name, shape in self.parameters)

    @property
    def query_size(self) -> int:
        """Elements of one token's queries."""
        return self.heads * self.head_dim

    @property
    def kv_size(self) -> int:
        """Elements of one token's keys; of its values as many."""
        return self.kv_heads * self.head_dim

    @property
    def num_input_embedding(self) -> int:
        """Parameters that are only looked up: those of an input embedding with an output layer of its own."""
        is_tied = not any(name.endswith("lm_head.weight") for name, _ in self.parameters)
        return 0 if is_tied else self.vocabulary * self.hidden

    def adapter_parameters(self, lora: LoraSection) -> int:
        """Elements of the adapters that `lora` puts on the linear layers."""
        wanted = set(lora.target_modules)
        chosen = [one for one in self.linears if not wanted or one[0].rpartition(".")[2] in wanted]
        return lora.rank * sum(inputs + outputs for _, inputs, outputs in chosen)


def read_shape(model: ModelSection) -> ModelShape:
    """Sizes of a model by its configuration; reads config.json and nothing else.

    Raises:
        DataError: no configuration there, or of a model that is no causal language model of transformers.
    """
    from transformers import AutoConfig

    require_there(model)
    try:
        require_hub(model)
        config = AutoConfig.from_pretrained(
            model.path, revision=model.revision, trust_remote_code=model.trust_remote_code
        )
    except (OSError, ValueError, KeyError) as error:
        words = " ".join(str(error).split())
        raise DataError(
            f"{model.path}: no model configuration can be read: {words[:300]}; planning needs a directory "
            "with config.json, or a hub name and a network"
        ) from error
    return shape_of(config, model.path, trust_remote_code=model.trust_remote_code)


def count_parameters(model: ModelSection) -> int | None:
    """By its configuration, of a model that lies on the hub; None where that cannot be read."""
    try:
        return read_shape(model).num_parameters
    except DataError:
        return None


Sizes = Mapping[str, Any]
"""Fields of a model's configuration, by their names in transformers."""


def model_sizes(
    hidden: int, intermediate: int, layers: int, heads: int, kv_heads: int, vocabulary: int, **others: Any
) -> Sizes:
    """Of a Qwen2, unless `others` names another model_type."""
    return {
        "model_type": "qwen2",
        "hidden_size": hidden,
        "intermediate_size": intermediate,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "vocab_size": vocabulary,
        **others,
    }


PUBLISHED = {
    "qwen2.5-0.5b": model_sizes(896, 4864, 24, 14, 2, 151936, tie_word_embeddings=True),
    "qwen2.5-1.5b": model_sizes(1536, 8960, 28, 12, 2, 151936, tie_word_embeddings=True),
    "qwen2.5-3b": model_sizes(2048, 11008, 36, 16, 2, 151936, tie_word_embeddings=True),
    "qwen2.5-7b": model_sizes(3584, 18944, 28, 28, 4, 152064),
    "qwen2.5-14b": model_sizes(5120, 13824, 48, 40, 8, 152064),
    "qwen2.5-32b": model_sizes(5120, 27648, 64, 40, 8, 152064),
    "qwen2.5-72b": model_sizes(8192, 29568, 80, 64, 8, 152064),
    "llama-3.1-8b": model_sizes(4096, 14336, 32, 32, 8, 128256, model_type="llama", max_position_embeddings=131072),
    "qwen3-14b": model_sizes(5120, 17408, 40, 40, 8, 151936, model_type="qwen3", max_position_embeddings=40960),
}


def make_shape(name: str, sizes: Sizes) -> ModelShape:
    """Of a model that is nowhere."""
    from transformers import AutoConfig

    return shape_of(AutoConfig.for_model(**sizes), name)


def _saved_as(name: str, shape: tuple[int, ...]) -> int:
    if _EXPERTS not in name or len(shape) < 3:
        return 1
    return shape[0] * (2 if "gate_up" in name else 1)


def _used_experts(text: Any) -> float:
    """By the names that model families have for the number of experts."""
    counts = (getattr(text, name, None) for name in ("num_experts", "num_local_experts", "n_routed_experts"))
    num_experts, used = next(filter(None, counts), None), getattr(text, "num_experts_per_tok", None)
    return min(1.0, used / num_experts) if num_experts and used else 1.0


def shape_of(config: Any, name: str, *, trust_remote_code: bool = False) -> ModelShape:
    """Build the model on the meta device and count.

    Raises:
        DataError: transformers makes no causal language model of it, or it states no sizes.
    """
    import torch
    from transformers import AutoModelForCausalLM

    try:
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(config, trust_remote_code=trust_remote_code)
    except (ValueError, KeyError, ImportError) as error:
        raise DataError(f"{name}: transformers builds no causal language model of it: {error}") from error
    text = config.get_text_config()
    heads, hidden = getattr(text, "num_attention_heads", None), getattr(text, "hidden_size", None)
    if not heads or not hidden:
        raise DataError(f"{name}: its configuration states no hidden_size or num_attention_heads; it cannot be planned")
    kinds = getattr(text, "layer_types", None) or ()
    head = model.get_output_embeddings()
    linears = [
        (name, module.in_features, module.out_features)
        for name, module in model.named_modules()
        if isinstance(module, torch.nn.Linear) and module is not head
    ]
    return ModelShape(
        name=name,
        hidden=hidden,
        layers=text.num_hidden_layers,
        heads=heads,
        kv_heads=getattr(text, "num_key_value_heads", None) or heads,
        head_dim=getattr(text, "head_dim", None) or hidden // heads,
        intermediate=getattr(text, "intermediate_size", None) or 4 * hidden,
        vocabulary=text.vocab_size,
        parameters=tuple((name, tuple(parameter.shape)) for name, parameter in model.named_parameters()),
        linears=tuple(linears),
        used_experts=_used_experts(text),
        kv_layers=sum(kind in KEEPING for kind in kinds) if kinds else text.num_hidden_layers,
    )


# ---- Accelerators by name: what their makers' data sheets say. Everything worked out from it is an estimate.


@dataclass(frozen=True, slots=True, kw_only=True)
class Device:
    """One accelerator."""

    name: str
    memory_gb: float
    """10^9 bytes."""
    flops: float
    """Dense bfloat16 operations per second."""
    bandwidth: float
    """Bytes per second of its memory."""
    link: float
    """Bytes per second and direction to the other devices of the node."""
    host_link: float
    """The same to the host's memory."""


DEVICES = {
    "h100": Device(name="H100 SXM", memory_gb=80, flops=989e12, bandwidth=3.35e12, link=450e9, host_link=64e9),
    "h200": Device(name="H200 SXM", memory_gb=141, flops=989e12, bandwidth=4.8e12, link=450e9, host_link=64e9),
    "a100": Device(name="A100 SXM 80 GB", memory_gb=80, flops=312e12, bandwidth=2.039e12, link=300e9, host_link=32e9),
}
"""Names on the command line."""


def known_device(name: str) -> Device | None:
    """By what its driver or Ray calls it: "NVIDIA H200", "A100"."""
    return next((DEVICES[word] for word in re.split(r"[^a-z0-9]+", name.lower()) if word in DEVICES), None)


def find_device(name: str) -> Device:
    """Raises ConfigError for a name that is not there."""
    if name.lower() not in DEVICES:
        raise ConfigError(f"--device-name {name} is not known; known: {', '.join(DEVICES)}, or give --rates")
    return DEVICES[name.lower()]
