"""Stores the versions of a run's models, hashes of its labels, and whether its evaluation is held out."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.model_version import ModelVersion, snapshot_of

from .record_file import read_record, write_record

FILE_NAME = "inputs.json"
BASE_MODEL = "model.path"


@dataclass(frozen=True, slots=True)
class InputRecord:
    """The contents of `inputs.json`. The keys of its dictionaries are the settings that name each input."""

    models: dict[str, ModelVersion] = field(default_factory=dict)
    labels: dict[str, str] = field(default_factory=dict)
    num_shared: int | None = None
    """The number of evaluation prompts that the run or its ancestors train on, or None if it was not recorded."""
    num_evaluation_prompts: int | None = None
    """The number of prompts among which `num_shared` was counted."""


def write_inputs(run_path: Path, record: InputRecord) -> None:
    write_record(run_path / FILE_NAME, record)


def prompt_kind(num_shared: int, num_prompts: int) -> str:
    """Return the word for evaluation prompts of which the run trains on `num_shared`."""
    if not num_shared:
        return "held-out"
    return "evaluation" if num_shared < num_prompts else "training"


def read_inputs(run_path: Path) -> InputRecord:
    """Return the run's record, which is empty if the file is missing. Raise DataError for a damaged file."""
    return read_record(run_path / FILE_NAME, InputRecord) or InputRecord()


def with_recorded_commit(config: RunConfig, run_path: Path) -> RunConfig:
    """Replace the branch or tag with which the run in `run_path` started by the commit that it then stood for."""
    base = read_inputs(run_path).models.get(BASE_MODEL)
    if base is None or not base.commit or config.model.revision != base.revision:
        return config
    is_on_hub = not snapshot_of(Path(base.path))[1]
    return changed(config, {"model.revision": base.commit}) if is_on_hub else config
