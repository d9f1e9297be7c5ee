"""Finds the files of one split in a folder, as the `datasets` library resolves them."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from quorum.errors import DataError, join_names

from .rows import data_files_in, import_datasets, pattern_of
from .split_names import files_by_split, preferred_split, split_kind

_SHARD_AND_SUFFIX = re.compile(r"(?:[-_.]\d+(?:-of-\d+.*)?)?(?:\.[A-Za-z][A-Za-z0-9]*)*$")


def path_of_split(folder: Path, kinds: Sequence[str]) -> str | None:
    """Return a path or glob for the folder's first split of `kinds`, or None if it has no such split.

    Raises:
        DataError: It is unclear which files belong to that split.
    """
    files = data_files_in(folder)
    splits = _resolve_splits(folder, files)
    split = preferred_split(splits, kinds)
    kind = split and split_kind(split)
    named = files_by_split(files, folder)
    wanted = next((one for one in kinds if one in named), None)
    if wanted is not None and wanted != kind:  # The folder mixes layouts, of which `datasets` reads only one.
        raise _ambiguity(folder, wanted, [*named[wanted], *splits.get(split or "", [])[:1]])
    if split is None or kind is None or kind not in kinds:
        return None
    by_name = defaultdict(list)
    for file in splits[split]:
        by_name[_split_name(file.relative_to(folder))].append(file)
    name = _choose_name(list(by_name), kind)
    if name is None or (pattern := pattern_of(by_name[name])) is None:
        raise _ambiguity(folder, kind, splits[split])
    return pattern


def _resolve_splits(folder: Path, files: Sequence[Path]) -> dict[str, list[Path]]:
    """Group `files` by the split to which `datasets` assigns them."""
    data_files = import_datasets(str(folder)).data_files
    base = str(folder.absolute())
    try:
        found = data_files.DataFilesDict.from_patterns(data_files.get_data_patterns(base), base)
    except (OSError, ValueError):  # The reader reports a folder without usable files.
        return {}
    paths = {str(split): {Path(name).resolve() for name in names} for split, names in found.items()}
    splits = {split: [file for file in files if file.resolve() in own] for split, own in paths.items()}
    return {split: own for split, own in splits.items() if own}


def _split_name(file: Path) -> Path:
    """Return a file's relative path up to the part that names its split, without a shard number.

    Example:
        >>> [str(_split_name(Path(name))) for name in ("en/dev-00000-of-00002.parquet", "test/a/rows.jsonl.gz")]
        ['en/dev', 'test']
    """
    for index, part in enumerate(file.parts):
        if any(map(split_kind, re.findall(r"[A-Za-z]+", part))):
            return Path(*file.parts[:index], _SHARD_AND_SUFFIX.sub("", part, count=1))
    return file.parent


def _choose_name(names: Sequence[Path], kind: str) -> Path | None:
    """Return the only name, or else the most usual name for `kind` among those in one directory."""
    if len({name.parent for name in names}) > 1:
        return None
    chosen = preferred_split([name.name for name in names], [kind])
    return next((name for name in names if name.name == chosen), None)


def _ambiguity(folder: Path, kind: str, files: Sequence[Path]) -> DataError:
    return DataError(
        f"{folder}: cannot tell which files form the {kind} split, among {join_names(list(map(str, files)))}. Give "
        f"the path or glob of the files to evaluate. For a clone of a Hub data set, write {folder}:CONFIGURATION."
    )
