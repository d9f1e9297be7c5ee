"""Pre-run checks that the inference engine can do what the rollout settings ask of it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from quorum.configs.schema import RunConfig
from quorum.data.ground_truth.answer_forms import requested_formats
from quorum.errors import ConfigError
from quorum.registry import built_in_name
from quorum.text.reasoning import MARKERS


def check_sampling(config: RunConfig, *, syncs_weights: bool) -> None:
    """Raise `ConfigError` if the engine would fail with these settings after the run has started.

    `syncs_weights` says whether a real learner will send its weights to the samplers.
    """
    if problems := list(_problems(config, syncs_weights=syncs_weights)):
        raise ConfigError(problems)


def _problems(config: RunConfig, *, syncs_weights: bool) -> Iterator[str]:
    rollout = config.rollout
    if built_in_name("engine", rollout.engine.name) == "fake" and syncs_weights:
        yield (
            "rollout.engine=fake cannot be used with run.mode=train, because the fake engine has no model that could "
            "receive the learner's weights. Set run.mode=rollout_only, or rollout.engine=vllm."
        )
    if "" in rollout.stop:
        yield f"rollout.stop={list(rollout.stop)} has an empty string, which would match everywhere. Remove that entry."
    for name, min_p in (("rollout.min_p", rollout.min_p), ("evaluation.min_p", config.evaluation.min_p)):
        if min_p and rollout.engine.options.get("speculative_config") and rollout.uses_vllm:
            yield (
                f"{name}={min_p:g} cannot be used with rollout.engine.options.speculative_config, because vLLM does "
                "not support min-p sampling with speculative decoding. Remove one of the two settings."
            )


def early_stop_notes(stop: Sequence[str], prompt: str) -> list[str]:
    """Warn about each stop string that ends the reasoning, or that introduces the answer format `prompt` asks for."""
    notes = [
        f"rollout.stop contains {one!r}, which ends the model's reasoning. Completions would stop before the final "
        "answer, and the vote would read a draft or nothing. Remove this stop string."
        for one in stop
        if one.strip() in MARKERS.values()
    ]
    return notes + [
        f"rollout.stop contains {one!r}, but the prompts ask for an answer as {form.name}. Completions would stop "
        "before they give the answer. Remove this stop string, or stop at the text that follows the answer."
        for form in requested_formats(prompt)
        for one in stop
        if one.strip() and one.strip() in form.name and one.strip() in form.example.rpartition(form.answer)[0]
    ]
