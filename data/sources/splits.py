"""Chooses the split that an evaluation reads, and refuses a pattern that mixes training and test files."""

from __future__ import annotations

import glob
from collections.abc import Sequence
from pathlib import Path

from quorum.configs.schema import DataSource
from quorum.configs.sections import changed
from quorum.errors import DataError, join_names

from .folder_splits import path_of_split
from .rows import DATASETS_MARKERS, SUFFIXES, pattern_splits, source_format, split_names
from .split_names import TEST, TRAIN, VALIDATION, preferred_split

FOR_SELECTION = (VALIDATION, TEST)
"""The splits that a training run evaluates, in order of preference. It selects its model by them."""
FOR_SCORING = (TEST, VALIDATION)
"""The splits that `quorum eval` scores, in order of preference."""


def with_evaluated_split(source: DataSource, kinds: Sequence[str]) -> DataSource:
    """Return a source that reads the first available split of `kinds`, or else its only split.

    A folder of files is replaced by that split's files. A source that has no splits or names one is unchanged.

    Raises:
        DataError: The data cannot be read, or has several splits and none of `kinds`, or is an ambiguous folder.
    """
    if "split" in source.model_fields_set:
        return source
    folder = Path(source.path)
    if source.format == "auto" and folder.is_dir() and not any((folder / one).exists() for one in DATASETS_MARKERS):
        path = path_of_split(folder, kinds)
        return source if path is None else changed(source, {"path": path})
    names = split_names(source)
    if not names:
        return source
    split = preferred_split(names, kinds)
    if split is None:
        raise DataError(
            f"{source.path}: cannot tell which split to evaluate, because none is named {' or '.join(kinds)}. It has "
            f"{join_names(names)}. Set split=NAME with one of these."
        )
    return changed(source, {"split": split})


def refuse_mixed_splits(source: DataSource, *, is_trained: bool) -> None:
    """Raise DataError if a glob would train on a folder's test files, or evaluate its training files with them."""
    is_pattern = glob.has_magic(source.path) and source_format(source) in SUFFIXES
    if not is_pattern or "split" in source.model_fields_set:
        return
    files = pattern_splits(source)
    held_out = [*files.get(VALIDATION, []), *files.get(TEST, [])]
    others = files.get(TRAIN, []) + (files.get("", []) if is_trained else [])
    if held_out and others:
        wanted, unwanted = (others, held_out) if is_trained else (held_out, others)
        raise DataError(
            f"{source.path}: this pattern matches both {wanted[0]} and {unwanted[0]}, which belongs to another split. "
            f"Use a path or pattern that leaves out {join_names([str(file) for file in unwanted])}."
        )


def describe_source(source: DataSource) -> str:
    """Return a source's path, with its split if it has splits."""
    return f"the split {source.split!r} of {source.path}" if source.split in split_names(source) else source.path
