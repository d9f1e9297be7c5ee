"""Decides which layers of a model get LoRA adapters, and explains the target names that cannot be used.

No weight is read, so the checks before a run can use a model on the meta device.
"""

from __future__ import annotations

import difflib
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

ALL_LINEAR = "all-linear"
"""The value of `learner.lora.target_modules` that selects all linear layers except the output layer, as [] does."""
SETTING = "learner.lora.target_modules"
# Target names with which a user probably means the experts of a mixture-of-experts model.
_EXPERT_NAMES = ("experts", "gate_up_proj", "gate_proj", "up_proj", "down_proj", "w1", "w2", "w3")


@dataclass(frozen=True, slots=True, kw_only=True)
class LinearLayer:
    """A linear layer that can get a LoRA adapter."""

    name: str
    num_features: int
    """The layer's input size plus its output size. A LoRA adapter on it has `rank * num_features` parameters."""
    is_output: bool
    """Whether this is the output layer, which computes the logits."""
    is_tied: bool
    """Whether another layer, usually the input embedding, uses the same weight."""
    is_unused: bool
    """Whether text input never reaches this layer, for example because it belongs to a vision encoder."""


def linear_layers(model: Any) -> tuple[LinearLayer, ...]:
    """List the layers of a Hugging Face model that can get LoRA adapters. The model must have no adapters yet."""
    from torch import nn
    from transformers.pytorch_utils import Conv1D

    head = model.get_output_embeddings()
    language_model = model if model.config.get_text_config() is model.config else model.get_decoder()
    used = {head, *language_model.modules()}
    num_owners = Counter(id(one) for module in model.modules() for one in module.parameters(recurse=False))
    linear = {name: module for name, module in model.named_modules() if isinstance(module, nn.Linear | Conv1D)}
    reserved = _names_reserved_for_experts(model, _short_names(linear))
    return tuple(
        LinearLayer(
            name=name,
            num_features=sum(module.weight.shape),
            is_output=module is head,
            is_tied=num_owners[id(module.weight)] > 1,
            is_unused=module not in used,
        )
        for name, module in linear.items()
        if name.rpartition(".")[2] not in reserved
    )


def needs_full_names(model: Any) -> bool:
    """Return whether peft must get the full names of the adapted layers, because it takes short ones for experts.

    This holds for Qwen2-MoE, the only such model whose shared experts can have adapters.
    """
    return bool(model.config.model_type == "qwen2_moe")


def _has_fused_experts(model: Any) -> bool:
    return any("experts" in name and one.dim() == 3 for name, one in model.named_parameters())


def _names_reserved_for_experts(model: Any, names: Iterable[str]) -> set[str]:
    """Return those layer `names` that cannot be LoRA targets in this mixture-of-experts model.

    peft takes a name such as "up_proj" to mean the experts' combined weight tensor too. Ordinary linear layers with the
    same name therefore get no adapter. The result must not change, because checkpoints hold only the selected adapters.
    """
    if not _has_fused_experts(model) or needs_full_names(model):
        return set()
    from peft import LoraConfig
    from peft.utils.transformers_weight_conversion import convert_peft_config_for_transformers

    def is_redirected(name: str) -> bool:
        config = LoraConfig(target_modules=[f"any_layer.{name}"])  # This asks about the name, whichever layers have it.
        try:
            convert_peft_config_for_transformers(config, model, None)
        except ValueError:  # The name is one half of a fused weight.
            return True
        return not config.target_modules

    return set(filter(is_redirected, names))


def selects_all(targets: Sequence[str]) -> bool:
    """Return whether the LoRA `targets` mean "all linear layers", which is the case for [] and ["all-linear"]."""
    return {target.lower() for target in targets} <= {ALL_LINEAR}


def matches(name: str, target: str) -> bool:
    """Return whether a layer's dotted name equals `target` or ends with it, which is peft's rule."""
    return name == target or name.endswith(f".{target}")


def select_layers(layers: Sequence[LinearLayer], targets: Sequence[str]) -> list[LinearLayer]:
    """Return the `layers` that match one of the LoRA `targets`, such as "q_proj". Unmatched targets are ignored."""
    if selects_all(targets):
        return [layer for layer in layers if not layer.is_output]
    return [layer for layer in layers if any(matches(layer.name, target) for target in targets)]


def target_problems(model: Any, targets: Sequence[str]) -> list[str]:
    """Check the LoRA `targets` (layer names) against the model, and return an error message for each problem.

    A target is unusable if it matches no linear layer, matches only layers that text never reaches, or matches a layer
    with a tied weight.
    """
    layers = linear_layers(model)
    problems = []
    for target in () if selects_all(targets) else dict.fromkeys(targets):
        found = [layer for layer in layers if matches(layer.name, target)]
        if not found:
            problems.append(_explain_unmatched(model, layers, target))
        elif all(layer.is_unused for layer in found):
            problems.append(f"{target} matches only layers outside the language model, which text does not train.")
    if tied := _short_names(layer.name for layer in select_layers(layers, targets) if layer.is_tied):
        problems.append(
            f"{', '.join(tied)} shares its weight with another layer (tie_word_embeddings in the model's config.json). "
            "The samplers hold that weight only once, so they cannot receive an adapter for it."
        )
    return problems


def can_train(model: Any, targets: Sequence[str]) -> bool:
    """Return whether the LoRA `targets` select a layer that text trains, and none that is tied or not linear."""
    selected = select_layers(linear_layers(model), targets)
    idle = [one for one in targets if not any(matches(layer.name, one) for layer in selected)]
    named = [one for one in idle if one.rpartition(".")[2] not in _EXPERT_NAMES]
    is_not_linear = any(matches(name, one) for name, _ in model.named_modules() for one in named)
    return not (is_not_linear or any(one.is_tied for one in selected) or all(one.is_unused for one in selected))


def _explain_unmatched(model: Any, layers: Sequence[LinearLayer], target: str) -> str:
    if target.lower() == ALL_LINEAR:
        return f"{target} has no effect beside other names."
    is_expert = target.rpartition(".")[2] in _EXPERT_NAMES
    if is_expert and _has_fused_experts(model):
        return f"{target} refers to the experts, which this model stores as fused tensors that cannot have adapters."
    for name, module in model.named_modules():
        if matches(name, target):
            return f"{target} is of type {type(module).__name__}, but only linear layers can have adapters."
    closest = difflib.get_close_matches(target, [*_usable_names(layers), ALL_LINEAR], n=1, cutoff=0.85)
    return f"{target} matches no layer{f' (did you mean {closest[0]}?)' if closest else ''}."


def describe_choices(model: Any) -> str:
    """Return a sentence that tells the user which targets are valid for the model."""
    names = ", ".join(_usable_names(linear_layers(model)))
    return f"Choose from [{names}], or set {SETTING}={ALL_LINEAR} for all linear layers except the output layer."


def _usable_names(layers: Sequence[LinearLayer]) -> list[str]:
    return _short_names(layer.name for layer in layers if not (layer.is_tied or layer.is_unused))


def _short_names(names: Iterable[str]) -> list[str]:
    """Return the distinct last parts of dotted names: ["a.q_proj", "b.q_proj"] gives ["q_proj"]."""
    return list(dict.fromkeys(name.rpartition(".")[2] for name in names))
