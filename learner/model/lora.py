"""Low-rank adapters (LoRA, arXiv 2106.09685), implemented with peft.

An adapted weight is W + (alpha / rank) * B A, and only the matrices A and B are trained. Adapters are injected into the
model in place, and are never merged into the model that is being trained. Weight transfers and exports instead use
merged copies, which have the base model's parameter names.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from quorum.configs.learner_sections import LoraSection
from quorum.errors import DataError
from quorum.sync.dither import dither_key
from quorum.sync.wire import merge_adapter

from ..zero import ZeroEngine, shape_of
from .lora_targets import (
    SETTING,
    describe_choices,
    linear_layers,
    matches,
    needs_full_names,
    select_layers,
    selects_all,
    target_problems,
)

ADAPTER = "default"
_BASE = ".base_layer"


def add_adapters(model: Any, section: LoraSection) -> None:
    """Add adapters to a model's linear layers in place, and freeze all other parameters. New adapters change no output.

    A target that matches no layer is skipped. The checks before a run warn about such targets.

    Raises:
        DataError: `section.target_modules` selects no layer, or peft cannot add exactly the selected adapters.
    """
    from peft import LoraConfig, inject_adapter_in_model

    targets, choices = section.target_modules, describe_choices(model)
    layers = select_layers(linear_layers(model), targets)
    if not layers:
        problems = " ".join(target_problems(model, targets))
        raise DataError(f"The setting {SETTING} selects no layer to add LoRA adapters to. {problems} {choices}")
    names = {layer.name for layer in layers}
    matched = {one for one in targets if any(matches(name, one) for name in names)}
    if selects_all(targets) or needs_full_names(model):
        matched = names
    config = LoraConfig(r=section.rank, lora_alpha=section.alpha, target_modules=sorted(matched), task_type="CAUSAL_LM")
    try:
        inject_adapter_in_model(config, model, ADAPTER)
    except ValueError as error:
        raise DataError(
            f"Cannot add LoRA adapters with {SETTING}={list(targets)}. {choices} The peft library reported: {error}"
        ) from error
    if different := sorted(names ^ _adapters(model).keys()):
        raise DataError(
            f"{SETTING} matches {', '.join(different)}, but only linear layers can have adapters. Use longer names "
            "that exclude these layers, such as self_attn.q_proj instead of q_proj."
        )
    if any(layer.is_tied for layer in layers):  # An export then holds the adapted layer as a separate weight.
        model.config.tie_word_embeddings = model.config.get_text_config().tie_word_embeddings = False
    if getattr(model, "is_activation_checkpointing", False):
        model.enable_input_require_grads()  # Checkpointed layers need an input that requires a gradient.


def dither_merges(model: nn.Module, seed: int) -> None:
    """Make every later merge of the model's adapters start from dithered base weights."""
    for name, layer in _adapters(model).items():
        layer.dither_key = dither_key(seed, name)


@dataclass(frozen=True)
class Weight:
    """One weight of the base model, with its LoRA adapter if it has one."""

    name: str
    shape: tuple[int, ...]
    sources: tuple[nn.Parameter, ...]
    """The base parameter, followed by the adapter's matrices A and B if there is an adapter."""
    scale: float = 0.0
    """The adapter's factor, alpha / rank."""
    is_transposed: bool = False
    """Whether the layer stores its weight as [inputs, outputs]."""
    is_untied: bool = False
    """Whether this is a tied weight (shared with another layer) that has a LoRA adapter in this layer.

    Merging the adapter makes the weights of the two layers differ.
    """
    dither_key: int | None = None
    """The seed with which the base weight is dithered before the adapter is merged, or None for no dithering."""

    @torch.no_grad()
    def read(self) -> Tensor:
        """Return the base weight, with the adapter merged into a float32 copy if the weight has an adapter.

        Under ZeRO-3, gather `sources` from all ranks first.
        """
        if len(self.sources) == 1:
            return self.sources[0].detach()
        base, a, b = (source.detach() for source in self.sources)
        return merge_adapter(base, a, b, self.scale, is_transposed=self.is_transposed, dither_key=self.dither_key)


def published_weights(model: nn.Module) -> list[Weight]:
    """List the weights to send to the samplers or to export, each together with its LoRA adapter if it has one.

    Names and order are those of the model without adapters. A tied weight is normally listed once. A layer that has an
    adapter on a tied weight gets a separate entry.

    Raises:
        DataError: a trainable parameter is part of no listed weight, so samplers and exports would lack its training.
    """
    adapters = {name: layer for name, layer in _adapters(model).items() if ADAPTER in layer.lora_A}
    of_adapters = {id(part) for layer in adapters.values() for part in _parts(layer)}
    num_owners = Counter(id(one) for module in model.modules() for one in module.parameters(recurse=False))
    weights, listed = [], set[int]()
    for module_name, module in model.named_modules():
        for kind, parameter in module.named_parameters(recurse=False):
            layer = adapters.get(module_name.removesuffix(_BASE)) if kind == "weight" else None
            is_peft_parameter = id(parameter) in of_adapters or (
                hasattr(model, "peft_config") and parameter.requires_grad
            )
            if is_peft_parameter or (layer is None and id(parameter) in listed):
                continue
            weight = Weight(
                base_name(f"{module_name}.{kind}".removeprefix(".")),
                shape_of(parameter),
                (parameter, *(_parts(layer) if layer else ())),
                scale=layer.scaling[ADAPTER] if layer else 0.0,
                is_transposed=bool(layer and layer.fan_in_fan_out),
                is_untied=layer is not None and num_owners[id(parameter)] > 1,
                dither_key=getattr(layer, "dither_key", None),
            )
            weights.append(weight)
            listed.update(map(id, weight.sources[1:] if weight.is_untied else weight.sources))
    if lost := [name for name, one in model.named_parameters() if one.requires_grad and id(one) not in listed]:
        raise DataError(
            f"The learner would train {len(lost)} parameters that cannot be merged into the model's weights, such as "
            f"{lost[0]}. The samplers and the exported model would lack them. Remove their layers from {SETTING}."
        )
    return weights


def name_of(dtype: torch.dtype) -> str:
    """Return a dtype's name without the "torch." prefix, such as "bfloat16"."""
    return str(dtype).removeprefix("torch.")


def base_name(name: str) -> str:
    """Return the name that a parameter or buffer had before peft wrapped its layer."""
    return name.replace(_BASE, "")


def _adapters(model: nn.Module) -> dict[str, Any]:
    """Return the layers that have a LoRA adapter, by name."""
    if not hasattr(model, "peft_config"):
        return {}
    from peft.tuners.lora import LoraLayer

    return {name: module for name, module in model.named_modules() if isinstance(module, LoraLayer)}


def _parts(layer: Any) -> tuple[nn.Parameter, nn.Parameter]:
    return layer.lora_A[ADAPTER].weight, layer.lora_B[ADAPTER].weight


class WithoutAdapters:
    """Runs a LoRA policy with its adapters disabled. This gives the KL reference model without a second copy."""

    def __init__(self, engine: ZeroEngine, model: nn.Module) -> None:
        self._engine = engine
        self._model = model

    @torch.no_grad()
    def forward(self, *inputs: Any, **options: Any) -> Any:
        """Run the base model's forward pass without gradients. Under ZeRO-3, all ranks must call this."""
        with adapters_disabled(self._model):
            return self._engine.forward(*inputs, **options)


@contextmanager
def adapters_disabled(model: nn.Module) -> Iterator[None]:
    """Make the model compute without its adapters inside the `with` block."""
    layers = _adapters(model).values()
    # peft's enable_adapters() also sets requires_grad, which would unhook the parameters from the optimizer.
    for layer in layers:
        layer._disable_adapters = True
    try:
        yield
    finally:
        for layer in layers:
            layer._disable_adapters = False


def merges_by_layer(model: nn.Module, engine: ZeroEngine) -> dict[nn.Module, Callable[[Tensor], Tensor]]:
    """Return a function for each adapted base layer, which merges the layer's adapter into a given base weight.

    Under ZeRO-3, all ranks must call this together to gather the adapters.
    """
    layers = list(_adapters(model).values())
    merges: dict[nn.Module, Callable[[Tensor], Tensor]] = {}
    with engine.gathered([part for layer in layers for part in _parts(layer)]):
        for layer in layers:
            a, b = (part.detach().clone() for part in _parts(layer))
            merges[layer.base_layer] = partial(
                merge_adapter,
                a=a,
                b=b,
                scale=layer.scaling[ADAPTER],
                is_transposed=layer.fan_in_fan_out,
                dither_key=getattr(layer, "dither_key", None),
            )
    return merges


def collect_adapter(model: nn.Module, engine: ZeroEngine, dtype: str, *, keep: bool) -> dict[str, Tensor]:
    """Return a CPU copy of the LoRA matrices, keyed by the names that peft uses in adapter files.

    Under ZeRO-3, all ranks must call this together to gather the shards. Ranks that do not need the result pass
    `keep=False` and get an empty dictionary.
    """
    state: dict[str, Tensor] = {}
    for name, layer in _adapters(model).items():
        with engine.gathered(_parts(layer)):
            if keep:
                for part, parameter in zip(("lora_A", "lora_B"), _parts(layer), strict=True):
                    copied = parameter.detach().to("cpu", getattr(torch, dtype), copy=True)
                    state[f"base_model.model.{name}.{part}.weight"] = copied
    return state


def write_adapter(model: Any, state: dict[str, Tensor], base: str, directory: Path) -> None:
    """Write LoRA matrices to a new directory in peft's format.

    Args:
        model: the model that holds the peft configuration.
        state: the result of `collect_adapter`.
        base: path or Hugging Face Hub name of the base model.
        directory: the directory to create.
    """
    from safetensors.torch import save_file

    directory.mkdir()
    save_file(state, directory / "adapter_model.safetensors", metadata={"format": "pt"})
    config = copy(model.peft_config[ADAPTER])
    config.base_model_name_or_path, config.inference_mode = base, True
    config.target_modules = sorted(_adapters(model) if needs_full_names(model) else config.target_modules or ())
    config.save_pretrained(str(directory))
