"""Checks before a run that the models support the settings."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from quorum.configs.schema import ModelSection, RunConfig
from quorum.data.model_files import ModelFacts, check_trainable
from quorum.data.prompts.loading import PromptSet
from quorum.errors import ConfigError, DataError, ResourceError
from quorum.learner.batching import needs_reference
from quorum.rollout.engines import vision


def check_weights(config: RunConfig, mode: str) -> None:
    """Raise `DataError` if a model that the learner must load is quantized. Only samplers can load such models.

    `mode` is the run mode. Nothing is checked for "rollout_only", which has no learner.
    """
    if mode == "rollout_only":
        return
    check_trainable(config.model)
    learner = config.learner
    for path in (learner.kl.reference if needs_reference(learner.kl) else None, learner.critic.model):
        if path not in (None, "base", "average"):
            check_trainable(ModelSection(path=path, trust_remote_code=config.model.trust_remote_code))


def check_tokens(sets: Sequence[PromptSet | None], model: ModelFacts, tokenizer: Any) -> None:
    """Raise `DataError` if a prompt contains a token without an embedding, which would crash the engine."""
    found = next((one for prompts in sets if prompts and (one := prompts.first_token_from(model.vocab_size))), None)
    if found is not None:
        place, token = found
        raise DataError(
            f"Prompt {place} contains token {token:,} ({tokenizer.convert_ids_to_tokens(token)!r}), but {model.path} "
            f"has embeddings for only {model.vocab_size:,} tokens. Call `resize_token_embeddings` on the model and "
            "save it again."
        )


def check_fit(config: RunConfig, model: ModelFacts) -> None:
    """Raise `ConfigError` if the settings do not suit the model's architecture.

    The tensor and sequence parallel sizes must divide the number of attention heads. A prompt and its completion must
    fit in the model's context length.
    """
    sizes = {
        "rollout.tensor_parallel_size": config.rollout.tensor_parallel_size,
        "learner.sequence_parallel_size": config.learner.sequence_parallel_size,
        **{
            f"rollout.fleet.{i}.tensor_parallel_size": k.tensor_parallel_size
            for i, k in enumerate(config.rollout.fleet)
        },
    }
    for name, size in sizes.items():
        if model.num_attention_heads is not None and model.num_attention_heads % size:
            raise ConfigError(
                f"{name} {size} does not divide the model's {model.num_attention_heads} attention heads "
                f"({config.model.path}). Choose a divisor of {model.num_attention_heads}."
            )
    if model.max_positions is None or config.max_model_len <= model.max_positions:
        return
    prompt, (setting, completion) = config.data.max_prompt_tokens, config.longest_completion
    if config.rollout.max_model_len is not None:
        what = f"rollout.max_model_len {config.rollout.max_model_len:,} exceeds"
    else:
        what = f"{prompt:,} prompt tokens plus {completion:,} completion tokens exceed"
    room = model.max_positions - prompt
    half = model.max_positions // 2
    fix = f"Set {setting} to at most {room:,}"
    if room <= 0:
        fix = f"For example, set data.max_prompt_tokens={half} {setting}={half}"
    raise ConfigError(
        f"The model's context length is too short for these settings: {what} its limit of {model.max_positions:,} "
        f"tokens (model.path={config.model.path}). {fix}."
    )


# Text-only model types that vLLM implements in the same module as their variants with a vision tower.
_TEXT_MODELS_THAT_NEED_TORCHVISION = ("qwen3_5_text", "qwen3_5_moe_text")


def check_torchvision(config: RunConfig, model: ModelFacts) -> None:
    """Raise `ResourceError` if vLLM needs torchvision for this model and this machine lacks it.

    The nodes of a Ray cluster are not checked. The check is also skipped if the vLLM option `model_impl` is set.
    """
    engine = config.rollout.engine
    if engine.name != "vllm" or "model_impl" in engine.options or config.cluster.address != "local":
        return
    is_needed = model.has_vision_tower or model.model_type in _TEXT_MODELS_THAT_NEED_TORCHVISION
    if not is_needed or model.model_type in vision.RUNS_WITHOUT_TORCHVISION or vision.has_torchvision():
        return
    raise ResourceError(
        f"{model.path}: vLLM needs torchvision for this model family ({model.model_type}), which supports images, even "
        "if all prompts are text. torchvision is not installed. Use a text-only model, or install the torchvision "
        "release that matches your torch. For a CPU-only torch, run `pip install --no-deps torchvision==VERSION "
        "--index-url https://download.pytorch.org/whl/cpu`."
    )
