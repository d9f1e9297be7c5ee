"""Translates the paths in `--model` and `--data` for a Ray job, whose current directory is a copy of the upload."""

from __future__ import annotations

import glob
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorum.orchestration.jobs.upload import select_upload

from ..errors import ConfigError
from ..utils.terminal import print_status

_DATA_SUFFIXES = frozenset({".csv", ".tsv", ".json", ".jsonl", ".parquet", ".pq", ".txt", ".gz"})


def path_in_job(upload: Path | None, runtime_env: Mapping[str, Any], given: str) -> str:
    """Return the name under which a job finds the path or Hub name `given`. `upload` is the uploaded directory, if any.

    Raises:
        ConfigError: A relative path does not exist or is outside the upload.
    """
    path = Path(os.path.expanduser(given))
    inside = None if upload is None else _relative_to(path, upload)
    if path.is_absolute():
        if upload and inside and inside in select_upload(upload, runtime_env.get("excludes", []), [str(inside)]).files:
            return str(inside)
        print_status(f"The job reads {path} on the cluster, so that path must be on storage that the nodes share.")
        return str(path)
    if _exists(path):
        if inside is not None:
            return str(inside)
        problem = f"is outside the uploaded directory {upload.resolve()}" if upload else "is not uploaded"
        raise ConfigError(
            f"The job cannot read {given}, because it {problem}. Set --working-dir to a directory that contains it, or "
            "give its absolute path on storage that the nodes share."
        )
    is_path = "://" not in given and (given.startswith(".") or path.suffix.lower() in _DATA_SUFFIXES)
    if is_path and not (upload and _exists(upload / path)):
        raise ConfigError(f"{given} does not exist. Correct the path, or give its absolute path on the cluster.")
    return given


def _exists(pattern: Path) -> bool:
    return pattern.exists() or bool(glob.glob(str(pattern), recursive=True))


def _relative_to(path: Path, folder: Path) -> Path | None:
    """Return `path` relative to `folder`, or None if it is outside. A link keeps its name, which prompt IDs contain."""
    top = folder.resolve()
    places = Path(os.path.abspath(path)), Path(os.path.normpath(path.parent.resolve() / path.name))
    return next((place.relative_to(top) for place in places if place.is_relative_to(top)), None)
