"""Lets runs share the base model's evaluation through `run.baseline_dir`.

The folder holds a copy of the Parquet file of each evaluation pass. A file's name is a hash of the model, the prompts
and the generation settings, but not of the seed. Each run extracts and scores the answers itself.

A run also stores its last evaluation, because its exported model can be the base model of a later run.
"""

from __future__ import annotations

import hashlib
import json
import logging
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from quorum.configs.schema import ModelSection, RunConfig
from quorum.data.prompts.loading import PromptSet
from quorum.types import GroupKey, Prompt, Role, SamplingSettings
from quorum.utils.storage import replacing, storage_errors

from ..records.group_table import closed_files, read_file
from ..records.log_client import RecoveredGroups
from ..setup.stored_groups import open_stored_groups

_LOG = logging.getLogger(__name__)


class SharedBaseline:
    """Reads and writes the shared files that match one run's evaluation of `config.model`."""

    def __init__(self, config: RunConfig, prompts: Sequence[Prompt], passes: Mapping[Role, SamplingSettings]) -> None:
        self._run_path = config.run_path
        self._num_prompts = len(prompts)
        self._folder = (config.run_path / config.run.baseline_dir).resolve()
        model = _resolved_name(config.model)
        self.paths = {
            role: self._folder / f"{role.value}-{_pass_hash(model, config, prompts, sampling)}.parquet"
            for role, sampling in passes.items()
        }

    def load(self, branch: int) -> list[RecoveredGroups]:
        """Return the groups of each pass that a run has stored. `branch` is the number of rollbacks so far."""
        found = []
        rows = range(self._num_prompts)
        for role, path in self.paths.items():
            if path.is_file():
                _LOG.info(f"Reusing the base model's completions in {path}.")
                keys = [GroupKey(branch, role, row) for row in rows]
                found.append(open_stored_groups([(str(path), row) for row in rows], keys))
        return found

    def store(self, step: int = 0) -> None:
        """Copy the passes of `step` to the folder, except those that are already there or lack a prompt."""
        for role, path in self.paths.items():
            own = closed_files(self._run_path, role)[step].path
            if path.is_file() or len(read_file(own, ["group_id"])) < self._num_prompts:
                continue
            with storage_errors(path):
                self._folder.mkdir(parents=True, exist_ok=True)
            with replacing(path) as temporary:
                shutil.copyfile(own, temporary)


def _resolved_name(model: ModelSection) -> str:
    """Return the absolute path of a local model without symbolic links, or the name of a model on the Hub."""
    path = Path(model.path)
    return str(path.resolve()) if path.is_dir() else model.path


def _pass_hash(model: str, config: RunConfig, prompts: Sequence[Prompt], sampling: SamplingSettings) -> str:
    parts = [
        model,
        _model_version(config.model),
        config.rollout.model_dump(mode="json", include={"dtype", "engine", "fleet", "tools", "tool_calls"}),
        config.voting.model_dump(mode="json", include={"extractor", "keep_stop_string"}),  # These affect decoding.
        asdict(sampling),
        PromptSet(tuple(prompts)).content_hash(),
        [prompt.data_source for prompt in prompts],
    ]
    return hashlib.blake2b(json.dumps(parts, sort_keys=True).encode(), digest_size=8).hexdigest()


def _model_version(model: ModelSection) -> object:
    """Return the modification times of a local model's files, or the commit of a model from the Hub."""
    from huggingface_hub import try_to_load_from_cache

    if Path(model.path).is_dir():
        return {file.name: file.stat().st_mtime_ns for file in Path(model.path).iterdir() if file.is_file()}
    cached = try_to_load_from_cache(model.path, "config.json", revision=model.revision)
    return Path(cached).parent.name if isinstance(cached, str) else model.revision
