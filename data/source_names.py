"""Gives different names to data sets whose paths would give them the same name, so that they are scored separately."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from quorum.configs.schema import DataSource

from .columns import NamedSource, path_name
from .rows import PACKED_SUFFIXES, format_of_name


def with_distinct_names(sources: Sequence[DataSource]) -> list[DataSource]:
    """Return the sources with a different name for each. Prompt IDs and a `data_source` column are not affected.

    A source normally has the name of its file, up to the first dot. Sources that would share a name get as much of
    their paths as tells them apart, such as `aime.2024` and `aime.2025`, or `short/test` and `long/test`.
    """
    names = [path_name(source.path) for source in sources]
    renamed = list(sources)
    for shared in [name for name in dict.fromkeys(names) if names.count(name) > 1]:
        indices = [index for index, name in enumerate(names) if name == shared]
        taken = {name for name in names if name != shared}
        choices = _longer_names([sources[index] for index in indices])
        distinct = next((one for one in choices if len(set(one) - taken) == len(indices)), None)
        for index, name in zip(indices, distinct or [f"{shared}#{index}" for index in indices], strict=True):
            names[index], renamed[index] = name, NamedSource(**dict(sources[index]), distinct_name=name)
    return renamed


def _longer_names(sources: Sequence[DataSource]) -> Iterator[list[str]]:
    """Yield lists with one name per source, adding directories first, then the split, then the file extension."""
    paths = [Path(source.path.removeprefix("reasoning_gym:")) for source in sources]
    stems = [_without_extension(path) for path in paths]
    with_splits = [Path(f"{stem}#{source.split}") for stem, source in zip(stems, sources, strict=True)]
    for spelled in (stems, with_splits, paths):
        for depth in range(1, max(len(path.parts) for path in paths) + 1):
            yield [str(Path(*path.parts[-depth:])) for path in spelled]


def _without_extension(path: Path) -> Path:
    if format_of_name(path) is None:
        return path
    return (path.with_suffix("") if path.suffix.lower() in PACKED_SUFFIXES else path).with_suffix("")
