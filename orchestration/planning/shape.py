"""Reads a model's dimensions from its config.json. Parameters are counted on the meta device, without any weights."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from quorum.configs.learner_sections import LoraSection
from quorum.configs.schema import ModelSection
from quorum.data.model_files import require_hub, require_model_path
from quorum.errors import ConfigError, DataError
from quorum.learner.model.experts import expert_counts, find_routers
from quorum.learner.model.layer_memory import LayerMemory, layer_memory_of
from quorum.learner.model.lora_targets import LinearLayer, linear_layers, select_layers

from .kv_cache import TokenMixer, read_mixers

_EXPERTS = ".experts."
"""A parameter belongs to the experts of a mixture-of-experts model if its name contains this string."""
_RESIDUAL_OUTPUTS = 2
"""The attention and the MLP each add one output to the residual stream."""
_DISTINCT_INPUTS = 4
"""A dense layer's matrices read four tensors: the attention's input and output, and the MLP's input and activation."""


@dataclass(frozen=True, kw_only=True)
class ModelShape:
    """The dimensions of a model that determine its memory and compute."""

    name: str
    hidden: int
    layers: int
    heads: int
    kv_heads: int
    intermediate: int
    vocabulary: int
    context: int | None
    """The most tokens in a sequence, or None if the configuration states no limit."""
    parameters: tuple[tuple[str, tuple[int, ...]], ...]
    """The (name, shape) of every parameter. Tied parameters appear once."""
    linears: tuple[LinearLayer, ...]
    """The layers that can get LoRA adapters."""
    mixers: tuple[tuple[TokenMixer, int], ...]
    """Each kind of attention or recurrence, with its number of layers."""
    layer_memory: LayerMemory | None = field(compare=False)
    """The layers' activations. With None, estimates leave all activations out."""
    can_recompute: bool
    """Whether transformers supports gradient checkpointing for this model."""
    used_experts: float = 1.0
    """In a mixture-of-experts model, the fraction of the experts that each token is routed to. Otherwise 1."""
    route_bytes: int = 0
    """The bytes in which vLLM reports the experts of one token in all layers, or 0 for a dense model."""
    has_multimodal_positions: bool = False
    """Whether the rotary embedding has separate sections for time, height and width (M-RoPE)."""

    @cached_property
    def num_parameters(self) -> int:
        return sum(math.prod(shape) for _, shape in self.parameters)

    @cached_property
    def num_active(self) -> float:
        """The number of parameters that take part in computing one token.

        The output layer is included. In a mixture-of-experts model, only the experts chosen for the token are included.
        """
        return self.num_parameters - self.num_input_embedding - (1 - self.used_experts) * self.num_in_experts

    @cached_property
    def num_in_experts(self) -> int:
        """The number of parameters in the experts of a mixture-of-experts model."""
        return sum(math.prod(shape) for name, shape in self.parameters if _EXPERTS in name)

    @cached_property
    def num_published(self) -> int:
        """The number of tensors that one weight sync sends.

        In a mixture-of-experts model, each expert counts separately, even if the model stores all experts in one
        tensor.
        """
        return sum(_num_saved_tensors(name, shape) for name, shape in self.parameters)

    @cached_property
    def largest_published(self) -> int:
        """The number of elements in the largest tensor that is sent to the samplers."""
        return max(math.prod(shape) // _num_saved_tensors(name, shape) for name, shape in self.parameters)

    @cached_property
    def largest_in_layers(self) -> int:
        """The number of elements in the largest parameter other than the embedding and the output layer."""
        return max(math.prod(size) for _, size in self.parameters if size != (self.vocabulary, self.hidden))

    @cached_property
    def without_activations(self) -> ModelShape:
        """The same model, for estimates of only its weights, gradients, optimizer state and buffers."""
        return replace(self, layer_memory=None)

    @cached_property
    def matrix_features(self) -> float:
        """The number of elements in the inputs and outputs of the layers' weight matrices, for one token."""
        total = 0.0
        for name, size in self.parameters:
            if len(size) > 1 and self.vocabulary not in size:
                used = self.used_experts if _EXPERTS in name else 1.0
                total += used * math.prod(size[:-2]) * sum(size[-2:])
        return total

    @cached_property
    def compiled_layer_features(self) -> float:
        """The number of elements per token that a compiled dense layer saves for the backward pass.

        The layer saves the inputs and outputs of its matrices, and the input of each norm. Projections that read the
        same input share it. Outputs that are added to the residual stream are not saved. Every norm is assumed to have
        the model's hidden size.
        """
        num_matrices = sum(len(size) > 1 and self.vocabulary not in size for _, size in self.parameters) // self.layers
        num_norms = sum(len(size) == 1 and name.endswith("weight") for name, size in self.parameters) // self.layers
        num_shared_inputs = num_matrices - _DISTINCT_INPUTS
        num_unsaved = num_shared_inputs + _RESIDUAL_OUTPUTS
        return self.matrix_features / self.layers + (num_norms - num_unsaved) * self.hidden

    @property
    def has_recurrent_layers(self) -> bool:
        return any(mixer.is_recurrent for mixer, _ in self.mixers)

    @cached_property
    def num_input_embedding(self) -> int:
        """The number of parameters in the input embedding, or 0 if it is tied to the output layer.

        FLOP estimates exclude these parameters, because an embedding lookup needs no matrix product.
        """
        is_tied = not any(name.endswith("lm_head.weight") for name, _ in self.parameters)
        return 0 if is_tied else self.vocabulary * self.hidden

    def adapter_parameters(self, lora: LoraSection) -> int:
        """Return the number of parameters in the LoRA adapters."""
        return lora.rank * sum(layer.num_features for layer in select_layers(self.linears, lora.target_modules))

    def adapts_experts(self, lora: LoraSection) -> bool:
        """Return whether LoRA would train the experts. That is possible only if they are separate linear layers."""
        return any(_EXPERTS in layer.name for layer in select_layers(self.linears, lora.target_modules))

    def num_trained(self, lora: LoraSection) -> int:
        """Return the number of parameters that training changes: the adapters with LoRA, and otherwise all."""
        return self.adapter_parameters(lora) if lora.rank else self.num_parameters


_KNOWN_SHAPES: dict[tuple[str, str, bool], ModelShape] = {}
"""The results of `read_shape`, which builds the model and which many choosers and checks call."""


def read_shape(model: ModelSection) -> ModelShape:
    """Read a model's dimensions from its config.json.

    Raises:
        DataError: the configuration cannot be read, or does not describe a causal language model.
    """
    config = read_model_config(model)
    key = model.path, config.to_json_string(use_diff=False), model.trust_remote_code
    if key not in _KNOWN_SHAPES:
        _KNOWN_SHAPES[key] = shape_of(config, model.path, trust_remote_code=model.trust_remote_code)
    return _KNOWN_SHAPES[key]


def read_model_config(model: ModelSection) -> Any:
    """Return a model's transformers configuration. Raise DataError if it cannot be read."""
    from huggingface_hub.errors import StrictDataclassError
    from transformers import AutoConfig

    require_model_path(model)
    try:
        require_hub(model)
        return AutoConfig.from_pretrained(
            model.path, revision=model.revision, trust_remote_code=model.trust_remote_code
        )
    except (OSError, ValueError, KeyError, ImportError, StrictDataclassError) as error:
        words = " ".join(str(error).split())
        raise DataError(
            f"{model.path}: cannot read the model configuration: {words[:300]}. Planning needs a directory with "
            "config.json, or a Hugging Face Hub name and network access."
        ) from error


Sizes = Mapping[str, Any]
"""Fields of a model's configuration, by their names in transformers."""


def model_sizes(
    hidden: int, intermediate: int, layers: int, heads: int, kv_heads: int, vocabulary: int, **others: Any
) -> Sizes:
    """Return the transformers configuration fields for these sizes. `model_type` defaults to Qwen2."""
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
    "qwen3-1.7b": model_sizes(
        2048, 6144, 28, 16, 8, 151936, model_type="qwen3", max_position_embeddings=40960, tie_word_embeddings=True
    ),
    "qwen3-8b": model_sizes(4096, 12288, 36, 32, 8, 151936, model_type="qwen3", max_position_embeddings=40960),
    "qwen3-14b": model_sizes(5120, 17408, 40, 40, 8, 151936, model_type="qwen3", max_position_embeddings=40960),
}


def make_shape(name: str, sizes: Sizes) -> ModelShape:
    """Return the dimensions of a model that is described by `sizes`, the fields of a transformers config.json."""
    from transformers import AutoConfig

    return shape_of(AutoConfig.for_model(**sizes), name)


def _num_saved_tensors(name: str, shape: tuple[int, ...]) -> int:
    if _EXPERTS not in name or len(shape) < 3:
        return 1
    return shape[0] * (2 if "gate_up" in name else 1)


def _used_experts(text: Any) -> float:
    """Return the fraction of experts that each token is routed to. `text` is the language model's configuration."""
    counts = expert_counts(text)
    return 1.0 if counts is None else min(1.0, counts.per_token / counts.total)


def _route_bytes(model: Any, text: Any) -> int:
    counts = expert_counts(text)
    if counts is None:
        return 0
    index_bytes = 1 if counts.total <= 256 else 2
    return len(find_routers(model)) * counts.per_token * index_bytes


def _intermediate_size(layer: Any) -> int:
    """Return the width of a layer's MLP. If the configuration lists one width per layer, return the largest."""
    size = getattr(layer, "intermediate_size", None) or 4 * layer.hidden_size
    return size if isinstance(size, int) else max(size)


def build_on_meta_device(config: Any, name: str, *, trust_remote_code: bool = False) -> Any:
    """Build a causal language model whose parameters have shapes but no data. `name` is used in errors.

    Raises:
        DataError: transformers cannot build a causal language model from `config`.
    """
    import torch
    from transformers import AutoModelForCausalLM

    try:
        with torch.device("meta"):
            return AutoModelForCausalLM.from_config(config, trust_remote_code=trust_remote_code)
    except Exception as error:  # A model's code fails in any way on a field that is missing or has a wrong value.
        words = " ".join(str(error).split())
        raise DataError(
            f"{name}: transformers cannot build a causal language model from its configuration. Check that the "
            f"model's config.json is complete. transformers reported {type(error).__name__}: {words[:300]}"
        ) from error


def shape_of(config: Any, name: str, *, trust_remote_code: bool = False) -> ModelShape:
    """Build the model on the meta device and return its dimensions.

    Raises:
        DataError: transformers cannot build a causal language model from `config`, or its dimensions are missing.
    """
    model = build_on_meta_device(config, name, trust_remote_code=trust_remote_code)
    text = config.get_text_config()
    layers = list(text.per_layer_config) if getattr(text, "num_hidden_layers", None) else []
    first = layers[0] if layers else None
    heads, hidden = getattr(first, "num_attention_heads", None), getattr(first, "hidden_size", None)
    if not heads or not hidden:
        raise DataError(
            f"Cannot plan {name}: its configuration lacks num_hidden_layers, hidden_size or num_attention_heads. "
            "Estimating memory and speed needs all three fields. Check the model's config.json."
        )
    return ModelShape(
        name=name,
        hidden=hidden,
        layers=text.num_hidden_layers,
        heads=heads,
        kv_heads=getattr(first, "num_key_value_heads", None) or heads,
        intermediate=max(map(_intermediate_size, layers)),
        vocabulary=text.vocab_size,
        context=getattr(text, "max_position_embeddings", None),
        parameters=tuple((name, tuple(parameter.shape)) for name, parameter in model.named_parameters()),
        linears=linear_layers(model),
        mixers=read_mixers(text),
        layer_memory=layer_memory_of(config, trust_remote_code=trust_remote_code),
        can_recompute=model.supports_gradient_checkpointing,
        used_experts=_used_experts(first),
        route_bytes=_route_bytes(model, first),
        has_multimodal_positions="mrope_section" in (getattr(text, "rope_parameters", None) or {}),
    )


# ---- GPU specifications from the vendors' data sheets. Everything derived from them is an estimate.


@dataclass(frozen=True, slots=True)
class Device:
    """The data sheet of one GPU type."""

    name: str
    memory_gb: float
    """The memory size in units of 10^9 bytes."""
    flops: float
    """Dense bfloat16 operations per second."""
    bandwidth: float
    """The memory bandwidth in bytes per second."""
    host_link: float
    """The bandwidth to host memory, in bytes per second in each direction."""
    nvlink: float = 0.0
    """The bandwidth of NVLink in the same unit, or 0 if it does not usually connect all GPUs of a node."""
    has_fp8: bool = True
    """Whether the GPU computes in FP8, which needs compute capability 8.9."""

    @property
    def link(self) -> float:
        """The bandwidth to the node's other GPUs."""
        return self.nvlink or self.host_link


DEVICES = {
    "h100": Device("H100 SXM", 80, flops=989e12, bandwidth=3.35e12, host_link=64e9, nvlink=450e9),
    "h100-pcie": Device("H100 PCIe", 80, flops=756e12, bandwidth=2e12, host_link=64e9),
    "h100-nvl": Device("H100 NVL", 94, flops=835e12, bandwidth=3.9e12, host_link=64e9),
    "h200": Device("H200 SXM", 141, flops=989e12, bandwidth=4.8e12, host_link=64e9, nvlink=450e9),
    "h200-nvl": Device("H200 NVL", 141, flops=835e12, bandwidth=4.8e12, host_link=64e9),
    "h800": Device("H800 SXM", 80, flops=989e12, bandwidth=3.35e12, host_link=64e9, nvlink=200e9),
    "h800-pcie": Device("H800 PCIe", 80, flops=756e12, bandwidth=2e12, host_link=64e9),
    "h20": Device("H20", 96, flops=148e12, bandwidth=4e12, host_link=64e9, nvlink=450e9),
    "b200": Device("B200", 180, flops=2250e12, bandwidth=7.7e12, host_link=64e9, nvlink=900e9),
    "gb200": Device("GB200", 186, flops=2500e12, bandwidth=8e12, host_link=225e9, nvlink=900e9),
    "a100": Device("A100 SXM 80 GB", 80, flops=312e12, bandwidth=2.039e12, host_link=32e9, nvlink=300e9, has_fp8=False),
    "a100-40gb": Device(
        "A100 SXM 40 GB", 40, flops=312e12, bandwidth=1.555e12, host_link=32e9, nvlink=300e9, has_fp8=False
    ),
    "a100-pcie": Device("A100 PCIe 80 GB", 80, flops=312e12, bandwidth=1.935e12, host_link=32e9, has_fp8=False),
    "a100-pcie-40gb": Device("A100 PCIe 40 GB", 40, flops=312e12, bandwidth=1.555e12, host_link=32e9, has_fp8=False),
    "l40s": Device("L40S", 48, flops=362e12, bandwidth=0.864e12, host_link=32e9),
    "l4": Device("L4", 24, flops=121e12, bandwidth=0.3e12, host_link=32e9),
    "a10g": Device("A10G", 24, flops=70e12, bandwidth=0.6e12, host_link=32e9, has_fp8=False),
    "a6000": Device("RTX A6000", 48, flops=155e12, bandwidth=0.768e12, host_link=32e9, has_fp8=False),
}
"""The known GPU types, keyed by their `--device-name`."""


def known_device(name: str) -> Device | None:
    """Return the data sheet for a GPU name from CUDA or Ray, such as "NVIDIA H200", or None if it is unknown."""
    words = set(re.split(r"[^a-z0-9]+", name.lower()))
    matches = [key for key in DEVICES if words.issuperset(key.split("-"))]
    return DEVICES[max(matches, key=len)] if matches else None


def find_device(name: str) -> Device:
    """Return the data sheet for a `--device-name`. Raise ConfigError if the name is unknown."""
    if name.lower() not in DEVICES:
        raise ConfigError(f"Unknown --device-name {name}. Use one of {', '.join(DEVICES)}, or pass measured --rates.")
    return DEVICES[name.lower()]
