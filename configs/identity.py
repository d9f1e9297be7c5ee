"""Decides which settings may change when a run is resumed.

- Operational settings, such as the number of samplers, may change.
- Steerable settings, such as the learning rate, may change too. The change begins a new stretch of the run.
- All others, such as the model, the data and the algorithm, must stay the same.

The last two kinds decide what a run learns, and form its identity.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from functools import cache
from pathlib import PurePosixPath
from typing import Any

from quorum.migration import is_hashed, is_hashed_if_changed
from quorum.utils.trees import flattened

from .schema import RunConfig

_BIT_AFFECTING = (
    "run.safe_mode",
    "rollout.engine.options",
    "rollout.tensor_parallel_size",
    "rollout.fleet",
    "rollout.tool_calls.timeout_seconds",
    "learner.num_ranks",
    "learner.zero_stage",
    "learner.offload",
    "learner.sequence_parallel_size",
    "learner.max_tokens_per_micro_batch",
    "learner.gradient_checkpointing",
    "learner.fused_kernels",
    "learner.flash_attention_4",
    "learner.deepspeed",
    "learner.non_finite",
    "learner.skip.enabled",
    "learner.skip.sample_share",
    "learner.skip.min_sample",
    "cluster.device",
    "guard",
    "voting.service.cpu_seconds",
    "voting.service.group_seconds",
)
"""Settings that may change on resume, at the cost of bitwise reproducibility.

After such a change, the resumed run may differ from a run that was never interrupted.
"""

_OPERATIONAL = (
    *_BIT_AFFECTING,
    "run.dir",
    "run.num_steps",
    "run.num_epochs",
    "run.max_hours",
    "run.max_empty_steps",
    "run.copy_to",
    "run.baseline_dir",
    "rollout.num_samplers",
    "rollout.min_samplers",
    "rollout.dispatch",
    "rollout.restart",
    "rollout.autoscale",
    "rollout.max_model_len",
    "rollout.tool_calls.max_concurrent",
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
"""Settings and sections that may change on resume, and do not decide what the run learns."""

RESIZABLE = frozenset(
    {
        "cluster.colocate",
        "rollout.num_samplers",
        "rollout.tensor_parallel_size",
        "rollout.fleet",
        "learner.num_ranks",
        "learner.zero_stage",
        "learner.gradient_checkpointing",
        "learner.offload",
        "learner.max_tokens_per_micro_batch",
        "voting.service.num_replicas",
        "sync.bucket_mib",
    }
)
"""The settings that follow from the GPUs, and that change the training only by rounding."""

SAMPLING = (
    "rollout.completions_per_prompt",
    "rollout.max_completion_tokens",
    "rollout.temperature",
    "rollout.top_p",
    "rollout.top_k",
    "rollout.min_p",
)
"""The steerable settings with which training groups are generated."""
GRADING = (
    "run.plugins",
    "data.train.*.extractor",
    "evaluation.data.*.extractor",
    "voting.extractor",
    "voting.equivalence",
    "voting.truncated",
    "voting.keep_stop_string",
    "voting.rule",
    "voting.elect",
)
"""The steerable settings that can change the scores of an evaluation."""
VOTING = (
    *GRADING,
    "voting.labels",
    "voting.batch",
    "voting.gate",
    "voting.prompts",
    "voting.train",
    "voting.rewards",
    "voting.verifier",
)
"""The steerable settings that can change a group's vote or rewards."""
STEERABLE = (
    *SAMPLING,
    *VOTING,
    "rollout.prompts_per_step",
    "learner.learning_rate",
    "learner.schedule",
    "learner.warmup_steps",
    "learner.decay_updates",
    "learner.min_learning_rate",
    "learner.critic.learning_rate",
    "learner.max_update_kl",
    "learner.updates_per_step",
    "learner.importance",
    "learner.old_logprobs",
    "learner.aggregation_length",
    "learner.overlong",
    "learner.kl.coefficient",
    "learner.kl.place",
    "learner.kl.estimator",
    "learner.kl.target",
    "learner.kl.horizon",
    "learner.kl.measure",
)
"""The settings that a resume may change although they decide what the run learns."""

_INDEX = re.compile(r"\.\d+\b")

# These settings may change on resume, but they affect the reported metrics, so `result_hash` covers them.
_MEASURED = ("run.num_steps", "run.num_epochs", "run.max_hours", "evaluation", "guard")

_PATHS = (
    "model.path",
    "data.train.*.path",
    "data.train.*.references",
    "data.groups",
    "rollout.tools.*",
    "voting.labels.options.path",
    "voting.labels.options.model",
    "voting.prompts.table",
    "voting.rewards.*.function",
    "voting.verifier.function",
    "learner.kl.reference",
    "learner.critic.model",
    "evaluation.data.*.path",
    "evaluation.data.*.references",
)
"""Settings that hold a path. A resume checks only that the file or directory name at the end is unchanged.

For example, `/old/qwen` may become `/new/qwen`, but not `/old/llama`.
"""


def config_identity(config: RunConfig) -> dict[str, Any]:
    """Return the settings that decide what a run learns, as JSON values keyed by dotted name."""
    kept = {name: value for name, value in _hashed_fields(config).items() if not is_under(name, _OPERATIONAL)}
    if not config.learner.kl.coefficient:  # the estimator has no effect without a KL penalty
        del kept["learner.kl.estimator"]
    return {name: _last_part(value) if value and is_path_setting(name) else value for name, value in kept.items()}


def is_operational(name: str) -> bool:
    """Return whether the setting with this dotted name only decides how a run is executed."""
    return is_under(name, _OPERATIONAL)


def is_changeable(name: str) -> bool:
    """Return whether a resume may change the setting with this dotted name."""
    return is_operational(name) or is_under(name, STEERABLE)


def config_identity_hash(config: RunConfig) -> str:
    """Return a hash of the settings that decide what a run learns, such as the model, data, seed and algorithm.

    The hash has 32 hex digits. It ignores operational settings, such as the number of samplers or steps.
    """
    return hash_fields(config_identity(config))


def identity_differences(old: RunConfig, new: RunConfig) -> list[str]:
    """Return the sorted dotted names of the changed settings that decide what a run learns.

    `old` is the configuration that the run started with, and `new` is the one to resume it with.
    """
    return _differing(config_identity(old), config_identity(new))


def bit_differences(old: RunConfig, new: RunConfig) -> list[str]:
    """Return the dotted names of the changed settings that make a resumed run lose bitwise reproducibility.

    `old` is the configuration that the run started with, and `new` is the one to resume it with. These changes are
    allowed. One example is `learner.num_ranks`.
    """
    before, after = (dict(flattened(config.model_dump(mode="json"))) for config in (old, new))
    return [name for name in _differing(before, after) if is_under(name, _BIT_AFFECTING)]


def result_hash(config: RunConfig) -> str:
    """Return a hash of all settings that affect a run's results. The hash has 32 hex digits.

    An experiment treats two runs with the same hash as interchangeable. The hash covers the training settings, the
    number of steps, evaluation and the collapse guard.

    Only the last two components of a path are hashed. Moving `runs/sort/base` to `/data/sort/base` keeps the hash, but
    switching to `runs/reverse/base` changes it.
    """
    return hash_fields(result_fields(config))


def result_differences(old: RunConfig, new: RunConfig) -> list[str]:
    """List the settings that differ between two configurations and affect a run's results.

    The result holds their dotted names, sorted. It is empty if both configurations have the same `result_hash`.
    """
    return _differing(result_fields(old), result_fields(new))


def has_result_fields(config: RunConfig, stored: Mapping[str, Any]) -> bool:
    """Return whether `config` matches an earlier run in every setting that affects results.

    `stored` holds the earlier run's settings by dotted name, as `result_fields` returned them. If a newer release added
    a setting that `stored` lacks, `config` matches only if it leaves that setting at its first default.
    """
    fields = result_fields(config)
    given = dict(flattened(config.model_dump(mode="json", exclude_defaults=True)))
    changed = {name for name in fields if name in given or is_hashed_if_changed(name)}
    return all(fields.get(name) == stored.get(name) for name in stored.keys() | changed)


def result_fields(config: RunConfig) -> dict[str, Any]:
    """Return the settings that affect a run's results, as JSON values keyed by dotted name."""
    fields = _hashed_fields(config)
    measured = {name: value for name, value in fields.items() if is_under(name, _MEASURED)}
    paths = {name: _last_part(value, 2) for name, value in fields.items() if value and is_path_setting(name)}
    return config_identity(config) | measured | paths


def _hashed_fields(config: RunConfig) -> dict[str, Any]:
    # The greedy pass adds a measurement but changes no result, so runs with and without it are interchangeable.
    fields = flattened(config.model_dump(mode="json", exclude={"evaluation": {"greedy"}}))
    return {name: value for name, value in fields if is_hashed(name, value)}


def hash_fields(fields: dict[str, Any]) -> str:
    """Hash settings that are given as JSON values keyed by dotted name."""
    return hashlib.blake2b(json.dumps(fields, sort_keys=True, ensure_ascii=True).encode(), digest_size=16).hexdigest()


def _differing(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    absent = object()
    return sorted(name for name in old.keys() | new.keys() if old.get(name, absent) != new.get(name, absent))


def is_under(name: str, roots: tuple[str, ...]) -> bool:
    """Return whether a dotted name is one of `roots` or a part of one. In a root, `*` stands for an index."""
    general = _INDEX.sub(".*", name)
    return any(general == root or general.startswith(root + ".") for root in roots)


@cache
def is_path_setting(name: str) -> bool:
    return any(PurePosixPath(name.replace(".", "/")).match(path.replace(".", "/")) for path in _PATHS)


def _last_part(path: str, count: int = 1) -> str:
    return "/".join(PurePosixPath(path.replace("\\", "/")).parts[-count:]) or path
