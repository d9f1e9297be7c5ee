"""Finds a stored run's model, data and functions after its project folder has moved.

A run records its directory and the working directory in `places.json`. A file that is missing from its stored path is
looked for at the same position relative to the run directory. A path that still exists is never changed.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from pydantic import BaseModel, ValidationError

from quorum.errors import DataError, one_line
from quorum.utils.ray_job import is_in_upload
from quorum.utils.trees import flattened

from .identity import is_path_setting
from .reward_sections import is_file_source, source_of
from .saved_functions import INPUTS_FOLDER, existing_tail
from .schema import DataSource, RunConfig
from .sections import changed

PLACES_FILE = "places.json"
_FUNCTION = re.compile(r"voting\.(rewards\.\d+|verifier)\.function|rollout\.tools\.\d+")
_TRAINING_DATA = re.compile(r"data\.train\.\d+\.path")
# The values of these settings are treated as paths only if they are absolute.
_MAYBE_PATH = re.compile(
    r"data\.chat_template|voting\.equivalence\.options\.(directory|databases(\.\d+)?)"
    r"|(voting\.rule|guard\.safe_labels)\.options\.(model|path)"
)


class Place(BaseModel):
    """The absolute paths of a run and of the working directory, at a start or a resume."""

    run_dir: Path
    working_dir: Path | None = None
    """None if the folder is unknown, or was a job's temporary upload."""


class Places(BaseModel):
    """The contents of `places.json`."""

    history: list[Place] = []
    """The places that the run has had, oldest first."""
    id_paths: dict[str, list[str]] = {}
    """Maps `data.train` and `evaluation.data` to the paths from which their sources' prompt IDs are built."""

    @classmethod
    def of_run(cls, home: Path, read_settings: Callable[[], Mapping[str, Any]]) -> Self:
        """Read the places of the run in `home`. If the file is missing, infer them from the stored settings.

        Raises:
            DataError: The file is damaged.
        """
        try:
            return cls.model_validate_json((home / PLACES_FILE).read_bytes())
        except FileNotFoundError:
            settings = {name: value for name, value in flattened(read_settings()) if isinstance(value, str)}
        except (OSError, ValidationError) as error:
            raise DataError(f"Cannot read {home / PLACES_FILE} ({one_line(error)}). Restore or delete it.") from error
        id_paths = {
            section: [value for name, value in settings.items() if re.fullmatch(rf"{section}\.\d+\.path", name)]
            for section in ("data.train", "evaluation.data")
        }
        return cls(history=list(_inferred_places(_absolute(home), settings)), id_paths=id_paths)

    def with_current(self, home: Path, config: RunConfig) -> Places:
        """Return the record to store when the run in `home` starts or resumes with `config`."""
        current = Place(run_dir=_absolute(home), working_dir=None if is_in_upload(Path.cwd()) else Path.cwd())
        return Places(
            history=[*(one for one in self.history if one != current), current],
            id_paths={name: [one.id_path for one in sources] for name, sources in _sources(config).items()},
        )

    def with_moved_paths(self, home: Path, config: RunConfig, typed: Sequence[str]) -> RunConfig:
        """Replace each missing path in `config` with the file's new path, if the file is found.

        `home` is the run's directory. A relative path in the overrides `typed` always starts at the working directory.
        """
        words = {word for override in typed for word in re.split(r"[\s=,'\"\[\]{}]+", override)}
        for name, value in flattened(config.model_dump(mode="json")):
            path = _path_in(name, value)
            if not path or _exists(path) or (value in words and not os.path.isabs(path)):
                continue
            if found := next(filter(_exists, self._candidates(_absolute(home), Path(path))), None):
                config = _replaced(config, name.split("."), str(found) + value.removeprefix(path))
        return config

    def _candidates(self, home: Path, path: Path) -> Iterator[Path]:
        if INPUTS_FOLDER in path.parts[:-2]:
            run_name, *rest = path.parts[path.parts.index(INPUTS_FOLDER) + 1 :]
            yield from (Path(home.parent, INPUTS_FOLDER, name, *rest) for name in (run_name, home.name))
        for place in reversed(self.history):
            if (old := Path(place.working_dir or "", path)).is_absolute():
                yield _absolute(home / os.path.relpath(old, place.run_dir))
                yield old

    def with_prompt_ids(self, config: RunConfig) -> RunConfig:
        """Keep the prompt IDs of moved data files that share a name. Such IDs are built from the whole path."""
        for section, sources in _sources(config).items():
            paths = self.id_paths.get(section, [])
            if len(paths) != len(sources) or len({Path(one).name for one in paths}) == len(set(paths)):
                continue
            kept = []
            for source, old in zip(sources, paths, strict=True):
                # A resume may replace an evaluation set, so the name of its folder must match too.
                count = 1 if section == "data.train" or source.part == "held_out" else 2
                is_moved = source.path not in paths and Path(source.path).parts[-count:] == Path(old).parts[-count:]
                kept.append(source.with_id_path(old if is_moved else None))
            config = changed(config, {section: tuple(kept)})
        return config


def moved_paths(settings: Mapping[str, Any], config: RunConfig) -> dict[str, str]:
    """Map each path in a run's stored `settings` to the path that `config` has in its place, if the two differ."""
    current = dict(flattened(config.model_dump(mode="json")))
    pairs = ((_path_in(name, value), _path_in(name, current.get(name))) for name, value in flattened(settings))
    return {old: new for old, new in pairs if old and new and old != new}


def _inferred_places(home: Path, settings: Mapping[str, str]) -> Iterator[Place]:
    """Yield the places of a run that has no record of them."""
    run_dir = Path(settings.get("run.dir", ""))
    if run_dir.is_absolute():
        yield Place(run_dir=run_dir)
    elif run_dir.parts and home.parts[-len(run_dir.parts) :] == run_dir.parts:
        project = home.parents[len(run_dir.parts) - 1]
        for name, value in settings.items():
            path = Path(_path_in(name, value))
            if not path.is_absolute() or not (_FUNCTION.fullmatch(name) or _TRAINING_DATA.fullmatch(name)):
                continue
            tail = existing_tail(path, project).parts
            if tail and not os.path.exists(old_project := path.parents[len(tail) - 1]):
                yield Place(run_dir=old_project / run_dir, working_dir=old_project)
                break
        yield Place(run_dir=home, working_dir=project)


def _path_in(name: str, value: Any) -> str:
    """Return the path that the value of the setting `name` contains, or an empty string."""
    if not isinstance(value, str) or (name == "learner.kl.reference" and value in ("base", "average")):
        return ""
    if _FUNCTION.fullmatch(name):
        return source if is_file_source(source := source_of(value)) else ""
    return value if is_path_setting(name) or (_MAYBE_PATH.fullmatch(name) and os.path.isabs(value)) else ""


def _sources(config: RunConfig) -> dict[str, Sequence[DataSource]]:
    return {"data.train": config.data.train, "evaluation.data": config.evaluation.data}


def _absolute(path: Path) -> Path:
    return Path(os.path.abspath(path))


def _exists(path: str | Path) -> bool:
    return os.path.exists(path) or any(glob.iglob(str(path), recursive=True))


def _replaced(node: Any, keys: Sequence[str], value: str) -> Any:
    """Return a copy of nested sections, dictionaries and lists that has `value` at the position `keys`."""
    if not keys:
        return value
    key, *rest = keys
    if isinstance(node, BaseModel):
        return node.model_copy(update={key: _replaced(getattr(node, key), rest, value)})
    if isinstance(node, dict):
        return node | {key: _replaced(node[key], rest, value)}
    return type(node)(_replaced(one, rest, value) if index == int(key) else one for index, one in enumerate(node))
