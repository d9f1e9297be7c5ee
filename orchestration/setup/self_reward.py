"""Decides whether a run learns from the policy's or the base model's votes, as the label-free signs assume.

These signs trust only answers that the base model also gave. They mistake any other signal's progress for a collapse.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from statistics import fmean

import pyarrow as pa
import pyarrow.parquet as pq

from quorum.configs.reward_sections import SELF_CERTAINTY, VOTE
from quorum.configs.schema import RunConfig
from quorum.data.model_files import load_tokenizer
from quorum.errors import QuorumError
from quorum.voting.rewards.reward_functions import load_functions
from quorum.voting.sources import GroundTruthOptions, TableOptions, TeacherOptions, make_source

from .inputs import load_run_prompts

MOST = 0.5
"""Ground truth for more than this fraction of the prompts makes it the run's main signal."""


def is_self_rewarded(config: RunConfig, *, may_load_functions: bool = True) -> bool:
    """Return whether the policy or the base model supplies the labels, and the reward depends on that model.

    Without `may_load_functions`, the user's reward functions are assumed to use the label.
    """
    return _has_own_labels(config) and (not may_load_functions or _has_own_reward(config))


def label_terms(config: RunConfig) -> set[str]:
    """Return the names of the reward terms that need a label."""
    return {VOTE, *(function.name for function in load_functions(config.voting) if function.needs_label)}


def _has_own_labels(config: RunConfig) -> bool:
    _, options = make_source(config.voting.labels)
    if isinstance(options, GroundTruthOptions):
        return options.share.greatest * _fraction_from(options.data_sources, config) <= MOST
    if isinstance(options, TeacherOptions):
        return options.model is None or _is_base_model(options.model, config)
    if isinstance(options, TableOptions):
        return _is_base_model(_labeling_model(options.path), config)
    return True


def _fraction_from(data_sources: Collection[str], config: RunConfig) -> float:
    """Return the fraction of the training prompts that come from `data_sources`. An empty list stands for all."""
    if not data_sources:
        return 1.0
    try:
        prompts = load_run_prompts(config, config.data.train, load_tokenizer(config.model))
    except QuorumError:  # The checks report unreadable data.
        return 1.0
    return fmean(name in data_sources for name in prompts.column("data_source"))


def _has_own_reward(config: RunConfig) -> bool:
    weighted = {term.key for term in config.voting.rewards if term.weight}
    return not weighted or not weighted.isdisjoint({SELF_CERTAINTY, *label_terms(config)})


def _is_base_model(model: str, config: RunConfig) -> bool:
    return bool(model) and Path(model).resolve() == Path(config.model.path).resolve()


def _labeling_model(table: str) -> str:
    """Return the model with which `quorum label` made a table, or "" for any other table."""
    try:
        metadata = pq.read_schema(table).metadata or {}
    except (OSError, pa.ArrowInvalid):  # The checks report an unreadable table.
        return ""
    return str(metadata.get(b"quorum.labels.model", b"").decode())
