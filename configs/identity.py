"""Which settings make a run's history what it is: resume refuses to change them, and only them."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.configs.sections import flattened

_BIT_AFFECTING = (
    "rollout.engine.options",
    "rollout.tensor_parallel_size",
    "rollout.fleet",
    "learner.num_ranks",
    "learner.zero_stage",
    "learner.offload",
    "learner.sequence_parallel_size",
    "learner.max_tokens_per_micro_batch",
    "learner.gradient_checkpointing",
    "learner.deepspeed",
    "learner.non_finite",
    "cluster.device",
    "guard",
    "voting.service.cpu_seconds",
    "voting.service.group_seconds",
)
"""Operational fields after whose change the same run goes on, but no longer with the same bits."""

_OPERATIONAL = (
    *_BIT_AFFECTING,
    "run.dir",
    "run.num_steps",
    "run.max_empty_steps",
    "run.copy_to",
    "rollout.num_samplers",
    "rollout.min_samplers",
    "rollout.dispatch",
    "rollout.restart",
    "rollout.autoscale",
    "rollout.max_model_len",
    "rollout.speculate",
    "voting.service",
    "voting.alarms",
    "learner.max_restarts",
    "sync",
    "evaluation",
    "checkpoint",
    "cluster",
    "deadlines",
    "report",
)
"""Fields and sections that a resumed run may change. Whatever is not named here is identity: a new field is safe."""

_MEASURED = ("run.num_steps", "evaluation", "guard")
"""Operational fields that results follow from all the same."""

_PATHS = (
    "model.path",
    "data.train.*.path",
    "data.train.*.references",
    "data.groups",
    "voting.labels.options.path",
    "voting.labels.options.model",
    "voting.prompts.table",
    "learner.kl.reference",
    "learner.critic.model",
    "evaluation.data.*.path",
    "evaluation.data.*.references",
)
"""Compared by their last part: a directory may move, `Qwen2.5-Math-7B` may not become another model."""


def config_identity(config: RunConfig) -> dict[str, Any]:
    """The identity fields by dotted name, with plain JSON values."""
    fields = flattened(config.model_dump(mode="json"))
    kept = {name: value for name, value in fields if not _is_under(name, _OPERATIONAL)}
    if not config.learner.kl.coefficient:  # what weighs nothing is estimated in no way
        del kept["learner.kl.estimator"]
    return {name: _last_part(value) if value and _is_path(name) else value for name, value in kept.items()}


def config_identity_hash(config: RunConfig) -> str:
    """Hash (32 hex digits) of what changes the history: model, data, seed, algorithm, k, prompts per step, sampling,
    voting, learning rate and the like. Equal for runs that differ only in operation (samplers, steps, paths)."""
    return _hash(config_identity(config))


def identity_differences(old: RunConfig, new: RunConfig) -> list[str]:
    """Dotted names of identity fields that differ, sorted: empty exactly when the identity hashes are equal."""
    return _differing(config_identity(old), config_identity(new))


def bit_differences(old: RunConfig, new: RunConfig) -> list[str]:
    """Dotted names of changed fields that a resume allows but after which bit equality with the old run ends."""
    before, after = (dict(flattened(config.model_dump(mode="json"))) for config in (old, new))
    return [name for name in _differing(before, after) if _is_under(name, _BIT_AFFECTING)]


def result_hash(config: RunConfig) -> str:
    """Hash (32 hex digits) of what a run's results follow from: its identity, length, evaluation and guard.

    Equal for runs that may stand for one another in a comparison. Paths count by their last two parts: in an experiment
    `reverse/base` and `sort/base` are two models.
    """
    return _hash(result_fields(config))


def result_differences(old: RunConfig, new: RunConfig) -> list[str]:
    """Dotted names of fields that differ, sorted: empty exactly when the result hashes are equal."""
    return _differing(result_fields(old), result_fields(new))


def has_result_fields(config: RunConfig, stored: Mapping[str, Any]) -> bool:
    """Whether `stored` are its `result_fields`, perhaps of an earlier version: what that lacked has its default."""
    fields = result_fields(config)
    given = dict(flattened(config.model_dump(mode="json", exclude_defaults=True)))
    return all(fields.get(name) == stored.get(name) for name in stored.keys() | (fields.keys() & given.keys()))


def result_fields(config: RunConfig) -> dict[str, Any]:
    """What `result_hash` is made of, by dotted name, with plain JSON values."""
    fields = dict(flattened(config.model_dump(mode="json")))
    measured = {name: value for name, value in fields.items() if _is_under(name, _MEASURED)}
    paths = {name: _last_part(value, 2) for name, value in fields.items() if value and _is_path(name)}
    return config_identity(config) | measured | paths


def _hash(fields: dict[str, Any]) -> str:
    return hashlib.blake2b(json.dumps(fields, sort_keys=True, ensure_ascii=True).encode(), digest_size=16).hexdigest()


def _differing(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    absent = object()
    return sorted(name for name in old.keys() | new.keys() if old.get(name, absent) != new.get(name, absent))


def _is_under(name: str, roots: tuple[str, ...]) -> bool:
    return any(name == root or name.startswith(root + ".") for root in roots)


def _is_path(name: str) -> bool:
    return any(PurePosixPath(name.replace(".", "/")).match(path.replace(".", "/")) for path in _PATHS)


def _last_part(path: str, count: int = 1) -> str:
    return "/".join(PurePosixPath(path.replace("\\", "/")).parts[-count:]) or path
