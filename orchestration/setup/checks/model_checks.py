"""Checks before a run that the models support the settings."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator, Sequence
from os.path import commonprefix
from typing import Any

from quorum.configs.schema import ModelSection, RunConfig
from quorum.data.model_files import ModelFacts, check_trainable
from quorum.data.prompts.loading import PromptSet
from quorum.errors import ConfigError, DataError, ResourceError
from quorum.learner.batching import needs_reference
from quorum.learner.model.sampler_parity import PHIMOE_NAME, forces_transformers_backend, long_rope_threshold
from quorum.rollout.engines import vision
from quorum.text.tokenizer import keeps_text

from ...planning.kv_cache import has_recurrent_layers
from ...planning.shape import read_model_config
from .weight_checks import check_no_adapter, check_tensors

_NUM_DECODED = 64
"""The number of prompts of each set that are decoded to test the tokenizer."""


def check_weights(config: RunConfig, mode: str, *, has_checkpoint: bool = False) -> None:
    """Raise `DataError` if the learner or the samplers would misread a model's weights.

    `mode` is the run mode. "rollout_only" has no learner, so it accepts all weights that vLLM can load. With
    `has_checkpoint`, the base model's weights are checked only if the resumed run still uses them.
    """
    kl = config.learner.kl
    is_reference = needs_reference(kl) and kl.reference == "base"
    uses_base = not has_checkpoint or bool(config.learner.lora.rank) or is_reference
    check_no_adapter(config.model, is_trained=mode != "rollout_only" and uses_base)
    if mode == "rollout_only":
        return
    for model in _learner_models(config):
        check_trainable(model)
        if uses_base or model is not config.model:
            check_tensors(model, needs_head=model is config.model or model.path != config.learner.critic.model)


def _learner_models(config: RunConfig) -> list[ModelSection]:
    """Return the policy's model, and the models of the KL reference and the critic if they are different ones."""
    learner = config.learner
    paths = (learner.kl.reference if needs_reference(learner.kl) else None, learner.critic.model)
    return [config.model] + [config.model.with_path(path) for path in paths if path not in (None, "base", "average")]


def _architectures(models: Sequence[ModelSection]) -> Iterator[tuple[str, Any]]:
    """Yield the path and the language model's configuration for each model that transformers can read."""
    for model in models:
        with contextlib.suppress(DataError):  # Loading the model reports the cause.
            yield model.path, read_model_config(model).get_text_config()


def check_sampler_parity(config: RunConfig) -> None:
    """Raise `ConfigError` if vLLM would not compute the model that config.json describes."""
    if not config.rollout.uses_vllm:
        return
    for path, architecture in _architectures([config.model]):
        if architecture.model_type == "phimoe":
            _check_phimoe(path, architecture)
        if architecture.model_type == "qwen3" and not forces_transformers_backend(config):
            window = architecture.sliding_window
            if window and window < config.max_model_len and len(set(architecture.layer_types)) > 1:
                raise ConfigError(
                    f"{path} has a sliding window of {window:,} tokens in only some layers, which vLLM's code for "
                    f"{architecture.model_type} does not support. Set rollout.engine.options.model_impl=transformers."
                )


def _check_phimoe(path: str, architecture: Any) -> None:
    """Raise `ConfigError` if a PhiMoE model differs from the published ones in a way that vLLM cannot run."""
    if not architecture.attention_bias:
        raise ConfigError(
            f"{path} has attention_bias=false, but vLLM's code for PhiMoE needs attention biases. Use a model that has "
            "them."
        )
    if architecture.architectures == ["PhimoeForCausalLM"]:
        raise ConfigError(
            f"{path}: vLLM cannot run this model under the name PhimoeForCausalLM, which transformers saves. Set "
            f'"architectures" to ["{PHIMOE_NAME}"] in its config.json.'
        )


def check_sequence_parallel(config: RunConfig) -> None:
    """Raise `ConfigError` if the learner would split the sequences of a model that has recurrent layers."""
    size = config.learner.sequence_parallel_size
    for path, architecture in _architectures(_learner_models(config) if size > 1 else ()):
        if has_recurrent_layers(architecture):
            raise ConfigError(
                f"learner.sequence_parallel_size={size} cannot be used with {path}, because its recurrent layers, such "
                "as linear attention, need each whole sequence on one rank. Set learner.sequence_parallel_size=1."
            )


def check_same_rope(old: RunConfig, new: RunConfig, action: str) -> None:
    """Raise `ConfigError` if the context lengths of a stored run and of `new` select different LongRoPE factors.

    `action` says what is refused, such as "resume".
    """
    before, after = old.max_model_len, new.max_model_len
    if before == after:
        return
    for path, architecture in _architectures(_learner_models(new)):
        threshold = long_rope_threshold(architecture)
        if threshold is None or (before > threshold) == (after > threshold):
            continue
        fix = f"Set rollout.max_model_len={before}"
        if after > threshold:
            setting = "rollout.max_model_len" if new.rollout.max_model_len else new.longest_completion[0]
            fix = f"Lower {setting} by at least {after - threshold:,} tokens"
        raise ConfigError(
            f"Cannot {action} with a context of {after:,} tokens, because the run used {before:,} tokens. {path} "
            f"switches to another position encoding (LongRoPE) if the context exceeds {threshold:,} tokens. {fix}."
        )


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


def check_round_trip(prompts: PromptSet | None, model: ModelSection, tokenizer: Any) -> list[str]:
    """Decode a sample of the prompts, and return a warning if some have lost text, such as a rare character.

    Raises:
        DataError: most prompts have lost text. An older stored run gets the warning instead.
    """
    if prompts is None or not prompts.prompts:
        return []
    places = random.Random(0).sample(range(len(prompts.prompts)), min(len(prompts.prompts), _NUM_DECODED))
    sample = [prompts.prompts[place] for place in sorted(places)]
    damaged = [one for one in sample if not keeps_text(tokenizer, one.text, one.token_ids.tolist())]
    if not damaged:
        return []
    text, decoded = damaged[0].text, tokenizer.decode(damaged[0].token_ids.tolist())
    start = max(0, len(commonprefix([text, decoded])) - 20)
    problem = (
        f"The tokenizer of {model.path} loses text in {len(damaged)} of {len(sample)} checked prompts. For example, "
        f"{text[start:][:80]!r} becomes {decoded[start:][:80]!r}."
    )
    problem += " Restore the model's original tokenizer files, or remove the characters that its vocabulary lacks."
    if 2 * len(damaged) > len(sample):
        raise DataError(problem)
    return [problem]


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
    if not config.rollout.uses_vllm or "model_impl" in engine.options or config.cluster.address != "local":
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
