"""Notices that the held-out prompts or the training labels of a resumed run have changed."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path

from quorum.configs.schema import RunConfig
from quorum.errors import DataError

from ..records.checkpoint import checkpoint_steps
from ..records.evaluation_identity import current_prompts_hash, hash_of_prompts
from ..records.input_record import read_inputs
from ..records.run_config import stored_config
from .evaluation_passes import evaluated_prompts
from .preflight import Preflight


def held_out_hash(config: RunConfig, checked: Preflight) -> str:
    """Return the hash of the prompts that the run evaluates, or "" if it evaluates none."""
    prompts = evaluated_prompts(config, checked.evaluation)
    return hash_of_prompts(prompts) if prompts else ""


def held_out_notes(path: Path, config: RunConfig, checked: Preflight) -> list[str]:
    """Return a note if the run in `path` was last evaluated on other prompts.

    Raises:
        DataError: the run selects its best model, and its earlier models would stop being candidates.
    """
    before, now = current_prompts_hash(path), held_out_hash(config, checked)
    if not before or not now or before == now or not checkpoint_steps(path):
        return []
    files = ", ".join(dict.fromkeys(source.path for source in config.evaluation.data))
    change = f"The held-out prompts in {files} differ from those on which the run was evaluated"
    if config.selects_model and stored_config(path).selects_model:
        raise DataError(
            f"{change}, so later models could not be compared with the base model. Restore the original prompts, or "
            "resume with checkpoint.export=last. To measure a model on the new prompts, use `quorum eval`."
        )
    return [f"{change}. Later evaluations will not be compared with earlier ones."]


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
