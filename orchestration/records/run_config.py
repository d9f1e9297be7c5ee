"""Rebuilds the configuration of a stored run, and compares it with another configuration."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from quorum.configs.load import inherited_from_auto, load_config, read_places
from quorum.configs.schema import RunConfig
from quorum.configs.sections import Plugin, Section, changed
from quorum.errors import (
    DataError,
)
from quorum.registry import Registry
from quorum.utils.ray_job import is_ray_job

from .input_record import with_recorded_commit
from .run_dir import read_info
from .stored_split import with_stored_split


def stored_config(
    path: Path,
    overrides: Sequence[str] = (),
    registries: Mapping[str, Registry] | None = None,
    *,
    source: str | Path | RunConfig | None = None,
) -> RunConfig:
    """Rebuild a stored run's configuration.

    Args:
        path: the run's directory.
        overrides: settings in the form `section.field=value`.
        registries: the plug-in registries, if the caller will run the plug-ins. These then need the user's approval.
        source: a preset, file or configuration to start from, in place of the run's `config.yaml`. The overrides of
            the run's earlier commands still apply.

    Raises:
        DataError: the directory has no `config.yaml`.
        ConfigError: a setting is invalid or needs approval.
    """
    file = path / "config.yaml"
    if not file.is_file():
        raise DataError(f"Run directory {path} has no config.yaml. Give a directory that `quorum train` created.")
    if source is None:
        config = load_config(file, overrides, registries)
    else:
        config = load_config(source, overrides, registries, stored=(path, read_info(path).overrides))
        if read_info(path).readers < 4 or config.run.auto:
            inherited = inherited_from_auto(source, [*read_info(path).overrides, *overrides])
            config = _with_saved_settings(path, config, inherited, registries)
    config = read_places(path).with_prompt_ids(with_recorded_commit(config, path))
    return with_stored_split(config, path)


def with_moved_evaluation_data(new: RunConfig, old: RunConfig, overrides: Sequence[str]) -> RunConfig:
    """Return a resume's configuration, in which an evaluation set that shares a training file follows that file.

    `old` is the run's saved configuration. A path that `overrides` sets is kept.
    """
    moved = {before.path: after.path for before, after in zip(old.data.train, new.data.train, strict=False)}
    named = tuple(word.partition("=")[0].strip() + "." for word in overrides)
    sources = list(new.evaluation.data)
    for index, (before, after) in enumerate(zip(old.evaluation.data, new.evaluation.data, strict=False)):
        # A resume that names a preset starts again from the path that the run had before its first move.
        is_same = after.path == before.path or (after.part, Path(after.path).name) == (
            "held_out",
            Path(before.path).name,
        )
        if is_same and before.path in moved and not f"evaluation.data.{index}.path.".startswith(named):
            sources[index] = changed(after, {"path": moved[before.path]})
    return new if tuple(sources) == new.evaluation.data else changed(new, {"evaluation.data": tuple(sources)})


class SettingChange(NamedTuple):
    """A setting that differs between a run's saved configuration and the configuration of a resume."""

    name: str
    old: Any
    new: Any
    is_explicit: bool
    """True if the user set the new value in a file or an override. False if it is just the setting's default."""


def setting_changes(old: Section, new: Section, prefix: str = "") -> Iterator[SettingChange]:
    """Yield the settings that differ between two sections. A list or a plug-in counts as one setting."""
    for name, before in old:
        after = getattr(new, name)
        if isinstance(before, Section) and isinstance(after, Section) and not isinstance(before, Plugin):
            yield from setting_changes(before, after, f"{prefix}{name}.")
        elif before != after:
            yield SettingChange(prefix + name, before, after, name in new.model_fields_set)


def _with_saved_settings(
    path: Path, given: RunConfig, inherited: Mapping[str, Any], registries: Mapping[str, Registry] | None
) -> RunConfig:
    """Return the configuration for a resume: `given`, with every setting that it omits taken from the run in `path`.

    This is needed for runs from early releases. They did not record their command-line overrides, so those values exist
    only in the saved configuration. The same holds for the values that `run.auto` has chosen. The values that
    `given` has `inherited` from the preset `auto` count as omitted, because each release may change that preset.

    Raises:
        ConfigError: the saved configuration names code that the user has not approved, or an unavailable plug-in.
    """
    saved = stored_config(path)
    kept = {
        change.name: change.old
        for change in setting_changes(saved, given)
        if not change.is_explicit or (saved.run.auto and _is_left_to_auto(change, inherited))
    }
    if is_ray_job():  # The job's cluster replaces the saved one.
        kept.pop("cluster.address", None)
    if kept:
        stored_config(path, (), registries)  # Saved settings need the same approval as in a resume without a file.
    return changed(given, kept)


def _is_left_to_auto(change: SettingChange, inherited: Mapping[str, Any]) -> bool:
    """Return whether a new value comes from the preset `auto`, or only repeats some options of the saved plug-in."""
    if isinstance(change.new, Plugin) and "name" not in change.new.model_fields_set:
        return bool(change.new.options.items() <= change.old.options.items())
    return (change.name, change.new) in inherited.items()
