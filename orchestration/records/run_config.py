"""Rebuilds the configuration of a stored run, and compares it with another configuration."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from quorum.configs.identity import STEERABLE, is_path_setting
from quorum.configs.load import given_value, load_config, preset_values, read_places
from quorum.configs.schema import RunConfig
from quorum.configs.sections import Plugin, Section, changed, without_settings
from quorum.errors import ConfigError, DataError, join_names
from quorum.registry import Registry
from quorum.utils.ray_job import is_ray_job
from quorum.utils.trees import flattened

from .choice_files import read_choices
from .input_record import with_recorded_commit
from .run_dir import read_info
from .stored_split import with_stored_split

_LOG = logging.getLogger(__name__)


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
        source: a preset, file or configuration that a resume names. Only the user's own settings in it apply, followed
            by the overrides of the run's earlier commands. The run keeps the values of all other settings.

    Raises:
        DataError: the directory has no `config.yaml`.
        ConfigError: a setting is invalid or needs approval, or `source` has a preset for another model or other data.
    """
    file = path / "config.yaml"
    if not file.is_file():
        raise DataError(f"Run directory {path} has no config.yaml. Give a directory that `quorum train` created.")
    if source is None:
        config = load_config(file, overrides, registries)
    else:
        earlier = _binding_overrides(path)
        _warn_of_hidden_values(source, earlier, overrides)
        config = load_config(source, overrides, registries, stored=(path, earlier))
        _check_preset(config, source, [*earlier, *overrides])
        if is_ray_job() and given_value(source, [*earlier, *overrides], "cluster.address") is None:
            config = without_settings(config, ["cluster.address"])  # The job's cluster replaces the saved one.
    config = read_places(path).with_prompt_ids(with_recorded_commit(config, path))
    return with_stored_split(config, path)


def _binding_overrides(path: Path) -> list[str]:
    """Return the run's earlier overrides. Those that Quorum has planned, such as the pilot's limit, yield to a file."""
    planned = {choice.override for choice in read_choices(path) if choice.kind != "fallback"}
    return [word for word in read_info(path).overrides if word not in planned]


def _warn_of_hidden_values(source: str | Path | RunConfig, earlier: Sequence[str], overrides: Sequence[str]) -> None:
    """Warn if an earlier override keeps a value in the user's file from steering the run."""
    if isinstance(source, RunConfig) or not Path(source).is_file():
        return
    names = {word.partition("=")[0].strip() for word in earlier} & set(STEERABLE)
    for name in sorted(names):
        in_file = given_value(source, [], name)
        if in_file not in (None, given_value(source, earlier, name)) and given_value(None, overrides, name) is None:
            _LOG.warning(
                f"An earlier command's override of {name} still replaces the value in {source}. "
                f"To change it, pass {name}=VALUE."
            )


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
