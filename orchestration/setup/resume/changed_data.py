"""Notices that the held-out prompts or the training labels of a resumed run have changed."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path

from quorum.configs.schema import RunConfig

from ...records.checkpoint import checkpoint_steps
from ...records.evaluation_identity import current_prompts_hash, hash_of_prompts
from ...records.input_record import read_inputs
from ..evaluation_passes import evaluated_prompts
from ..preflight import Preflight


def held_out_hash(config: RunConfig, checked: Preflight) -> str:
    """Return the hash of the prompts that the run evaluates, or "" if it evaluates none."""
    prompts = evaluated_prompts(config, checked.evaluation)
    return hash_of_prompts(prompts) if prompts else ""


def held_out_notes(path: Path, config: RunConfig, checked: Preflight) -> list[str]:
    """Return a note if the run in `path` was last evaluated on other prompts."""
    before, now = current_prompts_hash(path), held_out_hash(config, checked)
    if not before or not now or before == now or not checkpoint_steps(path):
        return []
    files = ", ".join(dict.fromkeys(source.path for source in config.evaluation.data))
    return [
        f"The held-out prompts in {files} differ from those on which the run was evaluated. The base model is "
        "evaluated again, and later evaluations are not compared with earlier ones."
    ]


def label_hashes(checked: Preflight) -> dict[str, str]:
    """Return hashes of the given labels and agreements that the run trains on, by the setting that supplies them."""
    hashes = {}
    if checked.dispenser is not None:
        hashes["voting.labels"] = checked.dispenser.content_hash()
    if checked.base_agreements:
        text = json.dumps(dict(checked.base_agreements), sort_keys=True)
        hashes["voting.prompts.table"] = hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
    return hashes


def label_notes(path: Path, hashes: Mapping[str, str]) -> list[str]:
    """Return a warning for each result of `label_hashes` that differs from the record of the run in `path`."""
    return [
        f"The labels that {setting} supplies have changed since the run last started. The remaining steps train on the "
        "new ones. To keep training on the old ones, restore their file."
        for setting, before in read_inputs(path).labels.items()
        if hashes.get(setting, before) != before
    ]
