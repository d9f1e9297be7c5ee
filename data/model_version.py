"""Identifies the weights of a model, by its commit on the Hub or by a fingerprint of its files."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from quorum.configs.schema import ModelSection, is_commit
from quorum.errors import DataError
from quorum.text.tokenizer import find_model_file

from .model_files import read_safetensors_header, weight_files

WINDOW_BYTES = 64 << 10
NUM_WINDOWS = 4096
"""A fingerprint reads about this many windows of a model, divided evenly among its tensors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelVersion:
    """The facts by which a model can be recognized. An unknown fact is empty."""

    path: str
    revision: str | None = None
    """The branch, tag or commit that the user asked for."""
    commit: str = ""
    fingerprint: str = ""
    """A hash of the weights, if they were on this machine."""

    def is_same_as(self, other: ModelVersion) -> bool | None:
        """Return whether both models have the same weights, or None if they have no fact in common."""
        if self.commit and self.commit == other.commit:
            return True
        if self.fingerprint and other.fingerprint:
            return self.fingerprint == other.fingerprint
        return False if self.commit and other.commit else None


def read_version(model: ModelSection) -> ModelVersion:
    """Identify a model without downloading its weights. Missing or damaged files leave the facts unknown."""
    config_file = find_model_file(model.path, model.revision, "config.json")
    if config_file is None:
        return ModelVersion(path=model.path, revision=model.revision)
    try:
        fingerprint = weights_fingerprint(config_file.parent)
    except (DataError, OSError):
        fingerprint = ""
    _, commit = snapshot_of(config_file.parent)
    return ModelVersion(path=model.path, revision=model.revision, commit=commit, fingerprint=fingerprint)


def snapshot_of(folder: Path) -> tuple[str, str]:
    """Return the Hub name and the commit of a folder in the Hub's cache. Both are empty for any other folder."""
    match Path(os.path.abspath(folder)).parts:
        case (*_, repository, "snapshots", commit) if is_commit(commit):
            return repository.removeprefix("models--").replace("--", "/"), commit
    return "", ""


class _Span(NamedTuple):
    """The bytes of one tensor, or of a whole file in PyTorch's format."""

    label: str
    file: Path
    start: int
    size: int


def weights_fingerprint(folder: Path) -> str:
    """Hash the name, type, shape and evenly spaced windows of each tensor. Small tensors are read in full.

    Reading every byte would delay each start of a large model by minutes. The hash of safetensors files does not depend
    on how the tensors are divided among them.
    """
    spans = sorted(span for file in weight_files(folder) for span in _spans(file))
    num_windows = max(1, NUM_WINDOWS // max(1, len(spans)))
    digest = hashlib.sha256()
    for span in spans:
        digest.update(span.label.encode())
        stride = max(WINDOW_BYTES, -(-span.size // num_windows))
        with span.file.open("rb", buffering=0) as stream:
            for offset in range(0, span.size, stride):
                stream.seek(span.start + offset)
                digest.update(stream.read(min(WINDOW_BYTES, span.size - offset)))
    return digest.hexdigest()[:32]


def _spans(file: Path) -> Iterator[_Span]:
    if file.suffix != ".safetensors":
        size = file.stat().st_size
        yield _Span(f"{file.name} {size}", file, 0, size)
        return
    with file.open("rb") as stream:
        data_start = 8 + int.from_bytes(stream.read(8), "little")
    for name, entry in read_safetensors_header(file).items():
        start, end = entry["data_offsets"]
        yield _Span(f"{name} {entry['dtype']} {entry['shape']}", file, data_start + start, end - start)
