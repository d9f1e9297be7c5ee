"""Checks the LoRA settings against the model before a run starts, without loading the model's weights."""

from __future__ import annotations

import warnings

from quorum.configs.learner_sections import LoraSection
from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError
from quorum.learner.model.lora_targets import SETTING, can_train, describe_choices, target_problems

from ...planning.shape import build_on_meta_device, read_model_config


def check_lora(config: RunConfig, *, is_resumed: bool) -> list[str]:
    """Check that the learner can add the configured adapters and send them to the samplers. Return notes for the user.

    Args:
        config: the run's configuration.
        is_resumed: whether the run already exists. Its targets cannot change, so unusable targets only get a note.

    Raises:
        ConfigError: a new run's targets select no usable layer, or name a layer that cannot have an adapter.
        DataError: the model cannot be built, or its adapters cannot be added or sent.
    """
    lora, section = config.learner.lora, config.model
    if not lora.rank:
        return _ignored_settings(lora)
    from quorum.learner.model.lora import add_adapters
    from quorum.learner.sync.export import plan_merges, published_parts

    model = build_on_meta_device(read_model_config(section), section.path, trust_remote_code=section.trust_remote_code)
    problems = " ".join(target_problems(model, lora.target_modules))
    if problems and not is_resumed and not can_train(model, lora.target_modules):
        raise ConfigError(f"{SETTING} does not fit the model {section.path}: {problems} {describe_choices(model)}")
    advice = f"Only the layers that the other names match are trained. {describe_choices(model)}"
    with warnings.catch_warnings(action="ignore"):  # The learner shows peft's warnings when it makes the same call.
        add_adapters(model, lora)
    if config.sync.lora == "adapters":
        plan_merges(published_parts(model, config.rollout.dtype))
    effect = "The run continues with the adapters that it started with." if is_resumed else advice
    return [f"{SETTING}: {problems} {effect}"] if problems else []


def _ignored_settings(lora: LoraSection) -> list[str]:
    """Return a note if LoRA is off although some of its settings differ from their defaults."""
    names = [f"learner.lora.{name}" for name in lora.model_dump(exclude_defaults=True)]
    if not names:
        return []
    return [
        f"LoRA is off because learner.lora.rank is 0, so the run trains all weights and ignores {' and '.join(names)}. "
        "To train adapters, set learner.lora.rank, for example to 16."
    ]
