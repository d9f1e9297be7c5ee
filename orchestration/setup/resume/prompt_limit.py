"""Raises the prompt limit of a resumed run whose prompts have grown, so that it drops none that it has used."""

from __future__ import annotations

import sys
from pathlib import Path

from quorum.configs.choices import Choice
from quorum.configs.load import follows_other_rules
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.model_files import load_tokenizer
from quorum.errors import DataError
from quorum.types import Role

from ...records.run_config import stored_config
from ..inputs import load_evaluation_prompts, load_run_prompts
from .same_data import changes_extractor, has_stored_hash, stored_prompts


def prompt_limit_choices(config: RunConfig, path: Path) -> list[Choice]:
    """Choose a higher `data.max_prompt_tokens` if other rules or another extractor have lengthened the prompts."""
    stored = stored_config(path)
    if config.run.mode == "train_only" or not (follows_other_rules(path) or changes_extractor(config, stored)):
        return []
    try:
        lengths = _prompt_lengths(config)
    except DataError:  # The checks report unreadable data.
        return []
    limit = config.data.max_prompt_tokens
    too_long = {prompt_id: length for prompt_id, length in lengths.items() if length > limit}
    if too_long and config.data.on_long_prompt == "drop":  # The run may always have dropped some of them.
        is_unchanged = not changes_extractor(config, stored) and has_stored_hash(config, stored, path)
        used = set() if is_unchanged else {*stored_prompts(path, Role.TRAIN), *stored_prompts(path, Role.EVAL)}
        too_long = {prompt_id: length for prompt_id, length in too_long.items() if prompt_id in used}
    if not too_long:
        return []
    reason = "the run's prompts are now rendered with more tokens"
    return [Choice("data.max_prompt_tokens", max(too_long.values()), reason)]


def _prompt_lengths(config: RunConfig) -> dict[str, int]:
    """Return the number of tokens of each training and evaluation prompt, by prompt ID."""
    unlimited = changed(config, {"data.max_prompt_tokens": sys.maxsize})
    tokenizer = load_tokenizer(config.model)
    train = load_run_prompts(unlimited, config.data.train, tokenizer)
    held_out = [load_evaluation_prompts(unlimited, tokenizer, train)] if config.evaluation.data else []
    lengths: dict[str, int] = {}
    for prompts in (train, *held_out):
        lengths.update(zip(prompts.column("prompt_id"), map(len, prompts.column("token_ids")), strict=True))
    return lengths
