"""Checks before a run that routing replay can work, and suggests it where it would help."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError, DataError
from quorum.learner.model.experts import expert_counts

from ...planning.kv_cache import read_mixers
from ...planning.shape import build_on_meta_device, read_model_config

_PARALLEL_OPTIONS = ("pipeline_parallel_size", "prefill_context_parallel_size")
"""The kinds of parallelism with which vLLM cannot return routes."""


def check_routing(config: RunConfig, sampler_devices: Collection[str]) -> list[str]:
    """Check `learner.replay_routing` for a run that trains. Return a suggestion if the run would gain from it.

    Raises:
        ConfigError: the setting is on and cannot work.
    """
    is_on = config.learner.replay_routing
    if not is_on and not config.computes_in_16_bits:
        return []
    try:
        obstacle = next(_obstacles(config, sampler_devices), None)
    except DataError:  # Another check reports a model that cannot be read.
        return []
    if is_on and obstacle is not None:
        raise ConfigError(f"learner.replay_routing=true cannot be used, because {obstacle}")
    if is_on or obstacle is not None:
        return []
    return [
        "In 16 bits, the learner of this mixture of experts routes many tokens to other experts than the sampler did. "
        "That adds noise to the gradient and to learn/update_kl. Try learner.replay_routing=true, which has not run "
        "on a GPU yet."
    ]


def _obstacles(config: RunConfig, sampler_devices: Collection[str]) -> Iterator[str]:
    """Yield the reasons against routing replay, each with its fix. The cheap checks come first."""
    path, turn_off = config.model.path, "Set learner.replay_routing=false."
    if config.run.mode == "train_only":
        yield f"run.mode=train_only reads stored groups, which have no routes. {turn_off}"
    if not config.rollout.uses_vllm:
        yield f"rollout.engine={config.rollout.engine.name} returns no routes. Set rollout.engine=vllm."
    for name, value in config.rollout.engine.options.items():
        if _prevents_routes(name, value):
            yield f"it does not work with rollout.engine.options.{name}={value!r}. Remove this option."
    architecture = read_model_config(config.model)
    text = architecture.get_text_config()
    if expert_counts(text) is None:
        yield f"{path} is not a mixture of experts. {turn_off}"
    lacks_prefix_cache = any(mixer.is_recurrent or mixer.is_latent for mixer, _ in read_mixers(text))
    if lacks_prefix_cache and "cpu" in sampler_devices:
        yield (
            f"{path} has recurrent layers or latent attention. On a CPU, such a model has no prefix cache, without "
            "which vLLM returns no routes. Use GPUs, or set learner.replay_routing=false."
        )
    from quorum.learner.model.routing import can_replay

    if not can_replay(build_on_meta_device(architecture, path, trust_remote_code=config.model.trust_remote_code)):
        yield f"Quorum cannot impose experts on the routers of {path} (model type {text.model_type}). {turn_off}"


def _prevents_routes(name: str, value: Any) -> bool:
    """Return whether a vLLM option keeps the engine from returning the routes that the learner needs."""
    if name == "enable_prefix_caching":
        return not value
    if name in _PARALLEL_OPTIONS:
        return bool(value != 1)
    return name in ("speculative_config", "aux_output_config") and bool(value)
