"""Gives distinct names to data sets whose files have the same name, so that their scores are reported separately."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from quorum.configs.schema import DataSource

from .columns import NamedSource, path_name
from .rows import PACKED_SUFFIXES, format_of_name


def with_distinct_names(sources: Sequence[DataSource]) -> list[DataSource]:
    """Return the data sources, renaming those that would otherwise have the same name.

    A source is normally named after its file, up to the first dot. If names collide, more of the path is used, as in
    `aime.2024` and `aime.2025`, or `short/test` and `long/test`. Prompt IDs do not change, and a `data_source` column
    still takes precedence.
    """
    names = [path_name(source.path) for source in sources]
    renamed = list(sources)
    for shared in [name for name in dict.fromkeys(names) if names.count(name) > 1]:
        indices = [index for index, name in enumerate(names) if name == shared]
        taken = {name for name in names if name != shared}
        choices = _longer_names([sources[index] for index in indices])
        distinct = next((one for one in choices if len(set(one) - taken) == len(indices)), None)
        for index, name in zip(indices, distinct or [f"{shared}#{index}" for index in indices], strict=True):
            names[index], renamed[index] = name, _named(sources[index], name)
    return renamed


def _named(source: DataSource, name: str) -> DataSource:
    named = NamedSource(**dict(source), distinct_name=name).with_held_out(source.held_out)
    return named.with_id_path(source.id_path).hiding(source.hidden_columns).with_prefill(source.prefill)


def _longer_names(sources: Sequence[DataSource]) -> Iterator[list[str]]:
    """Yield candidate names for the data sources, as lists with one name per source.

    Successive lists add parent directories, then the split, then the file extension.
    """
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
