"""Stores who has set each of a run's settings, and what its configuration files held when it last started."""

from __future__ import annotations

import json
from copy import deepcopy
from dataclasses import asdict, dataclass, field, replace
from functools import reduce
from pathlib import Path
from typing import Any

from quorum.configs.dictionaries import as_override
from quorum.configs.identity import STEERABLE, is_under
from quorum.configs.load import apply_override, find_file, own_tree
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import hide_secrets
from quorum.configs.sections import merged
from quorum.utils.storage import write_atomic
from quorum.utils.trees import flattened

from .record_file import read_record

FILE_NAME = "origins.json"


@dataclass(frozen=True, slots=True)
class Origins:
    """The contents of `origins.json`. The defaults describe a run without that file."""

    own: tuple[str, ...] | None = None
    """The settings that the user or a preset has set, or None if they are unknown. Quorum may choose the others."""
    files: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The user's settings in each file that a start or a resume has named, by file name. The latest comes last."""
    knows_all_files: bool = False
    """Whether `files` goes back to the run's first start."""
    settings: dict[str, Any] = field(default_factory=dict)
    """The settings that Quorum last wrote to `config.yaml`. A difference is an edit by the user."""

    def with_file(self, source: str | Path | RunConfig | None) -> Origins:
        """Return the record with the present content of `source`."""
        if source is None:
            return self
        name = file_name(source)
        others = {other: tree for other, tree in self.files.items() if other != name}
        return replace(self, files=others | {name: hide_secrets(own_tree(source))})

    def applied_from(self, source: str | Path | RunConfig) -> dict[str, Any] | None:
        """Return the settings that files have given since `source` was last named, or None if it never was."""
        names = list(self.files)
        if file_name(source) not in names:
            return None
        since = names[names.index(file_name(source)) :]
        return reduce(merged, (self.files[name] for name in since))

    def rewound_to(self, config: RunConfig) -> Origins:
        """Return the record for a fork at the earlier settings `config`. Later edits of a file count as edits again."""
        earlier = dict(flattened(config.model_dump(mode="json")))
        latest = dict(flattened(self.settings))
        files = deepcopy(self.files)
        for tree in files.values():
            for name, value in list(flattened(tree)):
                if is_under(name, STEERABLE) and name in earlier and value == latest.get(name):
                    apply_override(tree, as_override((name, earlier[name])))
        return replace(self, files=files)


def file_name(source: str | Path | RunConfig) -> str:
    """Return the key of `source` in `Origins.files`. It omits the folder, which differs in every Ray job."""
    return "" if isinstance(source, RunConfig) else find_file(source).name


def read_origins(run_path: Path) -> Origins:
    """Return the run's record. Raise DataError for a damaged file."""
    return read_record(run_path / FILE_NAME, Origins) or Origins()


def write_origins(run_path: Path, origins: Origins, config: RunConfig) -> None:
    """Store `origins` for a run whose `config.yaml` holds `config`."""
    record = replace(origins, settings=hide_secrets(config.model_dump(mode="json")))
    write_atomic(run_path / FILE_NAME, json.dumps(asdict(record), indent=1) + "\n")  # Pydantic would drop infinities.
