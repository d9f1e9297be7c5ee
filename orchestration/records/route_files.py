"""Stores the routes of training groups for routing replay, until a checkpoint makes them unnecessary.

Routes can be 50 times larger than their tokens, so they stay out of the permanent group files. Each group has one file
in `routes/`, which belongs to the copy of the group that was logged last.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np

from quorum.errors import DataError
from quorum.types import GroupKey, RolloutGroup
from quorum.utils.storage import cleaning_up, fsync_dir, replacing, storage_errors

FOLDER = "routes"
_FILE_NAME = re.compile(r"group-(?P<group_id>\d+)\.b(?P<branch>\d+)\.npz")


class RouteFiles:
    """The route files of one run. Only training groups have any."""

    def __init__(self, run_dir: str | Path) -> None:
        self._folder = Path(run_dir) / FOLDER

    def _path(self, key: GroupKey) -> Path:
        return self._folder / f"group-{key.group_id:08d}.b{key.branch:02d}.npz"

    def has(self, key: GroupKey) -> bool:
        """Return whether a group's routes are stored."""
        return self._path(key).is_file()

    def discard(self, key: GroupKey) -> None:
        """Delete a group's routes, if it has any. Raise StorageError on failure."""
        if self.has(key):
            with storage_errors(self._folder):
                self._path(key).unlink(missing_ok=True)
                fsync_dir(self._folder)

    def write(self, group: RolloutGroup) -> None:
        """Store a group's routes durably. Raise StorageError on failure."""
        arrays: dict[str, Any] = {"tokens_hash": group.content_hash(), "prompt": group.prompt_routes}
        arrays |= {str(one.index): one.routes for one in group.completions if one.routes is not None}
        with storage_errors(self._folder):
            self._folder.mkdir(exist_ok=True)
        with replacing(self._path(group.key)) as temporary, temporary.open("wb") as file:
            np.savez(file, **arrays)

    def attach_to(self, group: RolloutGroup) -> RolloutGroup:
        """Return a copy of a stored group that has its routes.

        Raises:
            DataError: the file is unreadable, or belongs to other completions.
        """
        path = self._path(group.key)
        fix = "Delete the file. A resumed run then generates the group again."
        try:
            with np.load(path) as file:
                arrays = dict(file)
        except (OSError, ValueError, EOFError, BadZipFile) as error:
            raise DataError(f"The routes in {path} cannot be read ({error}). {fix}") from error
        if str(arrays["tokens_hash"]) != group.content_hash():
            raise DataError(f"The routes in {path} belong to other completions of group {group.group_id}. {fix}")
        completions = tuple(replace(one, routes=arrays.get(str(one.index))) for one in group.completions)
        return replace(group, completions=completions, prompt_routes=arrays["prompt"])

    def remove_unfinished(self) -> None:
        """Delete the temporary files that a killed writer has left."""
        for path in self._folder.glob(".*.tmp"):
            with cleaning_up(path):
                path.unlink(missing_ok=True)

    def prune(self, branch: int, next_group_id: int, ended_ahead: Collection[int]) -> None:
        """Delete the routes that no resume from a checkpoint needs. The arguments are fields of its `LoopState`."""
        for path in self._folder.glob("group-*.npz"):
            if is_obsolete(path.name, branch, next_group_id, ended_ahead):
                with cleaning_up(path):
                    path.unlink(missing_ok=True)


def is_obsolete(file_name: str, branch: int, next_group_id: int, ended_ahead: Collection[int]) -> bool:
    """Return whether a checkpoint with these fields of `LoopState` has replaced the route file `file_name`."""
    if (name := _FILE_NAME.fullmatch(file_name)) is None:
        return False
    group_id, own_branch = int(name["group_id"]), int(name["branch"])
    is_trained = group_id < next_group_id or group_id in ended_ahead
    return own_branch < branch or (own_branch == branch and is_trained)
