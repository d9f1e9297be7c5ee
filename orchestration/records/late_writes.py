"""Notices the objects in a store that an earlier owner has overwritten.

A driver checks its claim before a write, but a stalled write can still land after another driver has taken the store.
Two drivers' checkpoints of one step have equal sizes, so only the objects' versions show the difference.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

from .store import Store

FILE_NAME = "owners/versions.json"
"""The file in the store that passes the versions of the weights on to the next upload process."""
_WEIGHTS = ("checkpoints/step-", "model/")
_ABSENT = "absent"
"""Stands for the version of an object that the owner has neither found nor uploaded."""


class LateWrites:
    """Compares the objects' versions in each listing with those that the owner's uploads had."""

    def __init__(self) -> None:
        self.overwritten: set[str] = set()
        """The objects that had another version in the last listing, and have not been uploaded since."""
        # An empty version is taken from the next listing.
        self._versions: dict[str, str] = {}
        self._stored: dict[str, str] = {}
        self._has_seen_run = False

    def is_added(self, name: str) -> bool:
        """Return whether a late write has created the object `name`."""
        return name in self.overwritten and self._versions[name] == _ABSENT

    def begin_upload(self, name: str) -> None:
        """Accept any version of an object, because an upload that raises an error may still have arrived."""
        if name not in self.overwritten:
            self._versions[name] = ""

    def note_removal(self, name: str) -> None:
        self._versions.pop(name, None)
        self.overwritten.discard(name)

    def note_upload(self, name: str, version: str) -> None:
        """Remember the version of an object that the owner has just uploaded."""
        # Some mounts list another time than they report after a write. Their files must not be repaired without end.
        self._versions[name] = "" if name in self.overwritten else version
        self._has_seen_run |= name == "run.json"
        self.overwritten.discard(name)

    def compare(self, store: Store, listed: Mapping[str, str]) -> None:
        """Update `overwritten`, given the version of each object in a new listing of `store`."""
        self._stored = _read_versions(store)
        for name, version in listed.items():
            unknown = _ABSENT if self._has_seen_run else self._stored.get(name)
            self._versions[name] = self._versions.get(name, unknown) or version
        self._has_seen_run |= "run.json" in listed  # An unmounted volume looks empty.
        self.overwritten = {name for name, version in listed.items() if version != self._versions[name]}

    def new_record(self) -> bytes | None:
        """Return the content for `FILE_NAME`, or None if the store had that content at the last listing."""
        versions = {name: version for name, version in self._versions.items() if name.startswith(_WEIGHTS)}
        return None if versions.items() <= self._stored.items() else json.dumps(versions).encode()


def _read_versions(store: Store) -> dict[str, str]:
    """Read the store's record of versions. The result is empty if that file is missing or damaged."""
    try:
        return {name: str(version) for name, version in json.loads(store.read(FILE_NAME) or b"{}").items()}
    except (ValueError, AttributeError):
        return {}
