"""Rebuilds the configuration of a stored run, and compares it with another configuration."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from quorum.configs.dictionaries import as_override
from quorum.configs.edits import edits_between
from quorum.configs.identity import STEERABLE, is_path_setting, is_under
from quorum.configs.load import given_value, load_config, own_tree, preset_values, read_places, read_tree
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import hide_secrets
from quorum.configs.sections import Plugin, Section, changed, without_settings
from quorum.configs.setting_names import names_in, overlaps
from quorum.errors import ConfigError, DataError, join_names
from quorum.migration import migrated_config
from quorum.registry import Registry
from quorum.utils.ray_job import is_ray_job
from quorum.utils.trees import flattened

from .choice_files import read_choices
from .input_record import with_recorded_commit
from .origins import read_origins
from .run_dir import read_info
from .stored_split import with_stored_split
from .stretches import steerable_values, with_values

_LOG = logging.getLogger(__name__)


def stored_config(
    path: Path,
    overrides: Sequence[str] = (),
    registries: Mapping[str, Registry] | None = None,
    *,
    source: str | Path | RunConfig | None = None,
    allows_conflicts: bool = False,
) -> RunConfig:
    """Rebuild a stored run's configuration.

    Args:
        path: the run's directory.
        overrides: settings in the form `section.field=value`.
        registries: the plug-in registries, if the caller will run the plug-ins. These then need the user's approval.
        source: a preset, file or configuration that a resume names. Only the user's edits of it apply.
        allows_conflicts: whether `overrides` and `source` may conflict with the run's settings. An edit of
            `config.yaml` always may, because only a resume can resolve it.

    Raises:
        DataError: the directory has no `config.yaml`.
        ConfigError: a setting is invalid or needs approval, or `source` has a preset for another model or other data.
    """
    file = path / "config.yaml"
    if not file.is_file():
        raise DataError(f"Run directory {path} has no config.yaml. Give a directory that `quorum train` created.")
    if source is None:
        config = load_config(file, overrides, registries, allows_conflicts=allows_conflicts or not overrides)
    else:
        edits, hidden = file_edits(path, source)
        for name in (name for name in hidden if not any(overlaps(name, typed) for typed in names_in(overrides))):
            _LOG.warning(
                f"An earlier command's override of {name} still replaces the value in {source}. To change it, pass "
                f"{name}=VALUE."
            )
        config = load_config(source, overrides, registries, stored=(path, edits), allows_conflicts=allows_conflicts)
        typed = [*typed_overrides(path), *overrides]
        _check_preset(config, source, typed)
        if is_ray_job() and given_value(source, typed, "cluster.address") is None:
            config = without_settings(config, ["cluster.address"])  # The job's cluster replaces the saved one.
    config = read_places(path).with_prompt_ids(with_recorded_commit(config, path))
    return with_stored_split(config, path)


def last_config(path: Path) -> RunConfig:
    """Return the configuration that the run last stored, without any later edit of its `config.yaml`."""
    written, now = _written_settings(path), _present_settings(path)
    if written:
        undo = [as_override((section, values)) for section, values in written.items() if values != now.get(section)]
        return stored_config(path, undo, allows_conflicts=True)
    stored = stored_config(path)
    values = steerable_values(stored)
    edited = {name: value for name, value in read_info(path).steered.items() if values.get(name, value) != value}
    return with_values(stored, edited)


def config_edits(path: Path, last: RunConfig) -> list[str]:
    """Return the user's edits of the run's `config.yaml` as overrides. `last` is the result of `last_config`."""
    before, after = (dict(flattened(config.model_dump(mode="json"))) for config in (last, stored_config(path)))
    return [as_override((name, value)) for name, value in after.items() if before.get(name, ...) != value]


def _written_settings(path: Path) -> dict[str, Any]:
    written = read_origins(path).settings
    return written and migrated_config(written, asdict(read_info(path)))


def _present_settings(path: Path) -> dict[str, Any]:
    return hide_secrets(read_tree(path / "config.yaml")[0])


def file_edits(path: Path, source: str | Path | RunConfig) -> tuple[list[str], list[str]]:
    """Find the values in the user's `source` that the run in `path` has not seen there before.

    Returns:
        (the edits as overrides, the names of those that do not apply). If a run has no record of the file's earlier
        content, a value that differs from an override may be older than that override, and so does not apply.
    """
    origins = read_origins(path)
    seen = origins.applied_from(source)
    before = read_tree(path / "config.yaml")[0] if seen is None else seen
    edits = dict(edits_between(before, own_tree(source)))
    undated = names_in(typed_overrides(path)) if seen is None and not origins.knows_all_files else set()
    hidden = [name for name in edits if any(overlaps(name, typed) for typed in undated)]
    applied = [as_override((name, value)) for name, value in edits.items() if name not in hidden]
    return applied, [name for name in hidden if is_under(name, STEERABLE)]


def typed_overrides(path: Path) -> list[str]:
    """Return the overrides of the run's earlier commands, and its fallbacks. Values that Quorum planned are omitted."""
    planned = {choice.override for choice in read_choices(path) if choice.kind != "fallback"}
    return [word for word in read_info(path).overrides if word not in planned]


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


def setting_changes(old: Section, new: Section, prefix: str = "") -> Iterator[SettingChange]:
    """Yield the settings that differ between two sections. A list or a plug-in counts as one setting."""
    for name, before in old:
        after = getattr(new, name)
        if isinstance(before, Section) and isinstance(after, Section) and not isinstance(before, Plugin):
            yield from setting_changes(before, after, f"{prefix}{name}.")
        elif before != after:
            yield SettingChange(prefix + name, before, after)


def _check_preset(config: RunConfig, source: str | Path | RunConfig, overrides: Sequence[str]) -> None:
    """Refuse a resume whose preset names another model or other training data. Warn about its other differences.

    A run does not record its preset, so another preset looks the same as one that a release has changed.
    """
    kept = dict(flattened(config.model_dump(mode="json")))
    preset = preset_values(source, overrides)
    different = [name for name, value in preset.items() if name != "run.dir" and not _is_same(name, value, kept)]
    if inputs := [name for name in different if is_path_setting(name) and name.startswith(("model.", "data."))]:
        raise ConfigError(
            f"Cannot resume with different values for {', '.join(inputs)}, because they affect what the run learns. "
            f"Start a new run, or omit {source} to use the run's saved settings."
        )
    if different:
        _LOG.warning(
            f"The run keeps its saved values for {join_names(different)}, although the preset has other values. To "
            "change a setting, give it as an override or in your own file."
        )


def _is_same(name: str, value: Any, kept: Mapping[str, Any]) -> bool:
    """Return whether the setting `name` has this value in `kept`. Paths are compared by their last two parts."""
    if name not in kept:
        return not value and any(other.startswith(f"{name}.") for other in kept)  # The run added to an empty mapping.
    if not is_path_setting(name):
        return bool(value == kept[name])
    ends = [reversed(PurePosixPath(str(path)).parts[-2:]) for path in (value, kept[name])]
    return all(ours == theirs for ours, theirs in zip(*ends, strict=False))
