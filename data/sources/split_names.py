"""Recognizes the names of a data set's splits, also in the names of its files."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

TRAIN, VALIDATION, TEST = "train", "validation", "test"
KINDS = {
    **dict.fromkeys(("train", "training"), TRAIN),
    **dict.fromkeys(("validation", "valid", "val", "eval", "evaluation", "dev"), VALIDATION),
    **dict.fromkeys(("test", "testing"), TEST),
}
"""The kind of split that each usual word stands for, as in `data/test-00000-of-00001.parquet` on the Hub.

Of two splits of one kind, the earlier word is preferred. A split named `dev` often holds only a few examples.
"""


def split_kind(name: str) -> str | None:
    """Return `TRAIN`, `VALIDATION` or `TEST` for a usual name of such a split, and otherwise None."""
    return KINDS.get(name.lower())


def preferred_split(names: Collection[str], kinds: Sequence[str]) -> str | None:
    """Return the split of the first of `kinds` that `names` has, or else the only split, or else None.

    Example:
        >>> preferred_split(["train", "dev"], [TEST, VALIDATION]), preferred_split(["train", "hard"], [TEST])
        ('dev', None)
    """
    for kind in kinds:
        if matches := [name for name in names if split_kind(name) == kind]:
            return min(matches, key=lambda name: list(KINDS).index(name.lower()))
    return next(iter(names)) if len(names) == 1 else None


def files_by_split(files: Iterable[Path], folder: Path) -> dict[str, list[Path]]:
    """Group files by the kind of split that their path below `folder` names last. The others have the key ""."""
    found: dict[str, list[Path]] = {}
    for file in files:
        words = re.findall(r"[A-Za-z]+", file.relative_to(folder).as_posix())
        kinds = [kind for kind in map(split_kind, words) if kind]
        found.setdefault(kinds[-1] if kinds else "", []).append(file)
    return found
