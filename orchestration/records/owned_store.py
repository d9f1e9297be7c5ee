"""Lets only one driver at a time write to a store.

A driver claims a store by adding an empty object to `owners/`, and the claim with the highest number owns it. No claim
is ever overwritten, so a late write of an earlier owner cannot take the store back.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Sequence
from pathlib import Path

from quorum.errors import ResourceError

from .late_writes import LateWrites
from .store import OnProgress, Store

FOLDER = "owners"
_CLAIM = re.compile(r"\d{6}-\w+-\w+")
"""Matches NUMBER-DRIVER-NONCE. The nonce tells a claim from the same driver's claim on an unmounted volume."""


def read_claims(store: Store) -> list[str]:
    """Return the names of the store's claims, oldest first."""
    return sorted(filter(_CLAIM.fullmatch, store.sizes(FOLDER)))


def owner_of(claims: Sequence[str]) -> str:
    """Return the ID of the driver that made the last claim, or "" if there is none."""
    return claims[-1].split("-")[1] if claims else ""


def add_claim(store: Store, claims: Sequence[str], driver: str) -> list[str]:
    """Make `driver` the owner of a store that has `claims`, and return the new list of claims."""
    last_number = int(claims[-1].partition("-")[0]) if claims else 0
    claim = f"{last_number + 1:06d}-{driver}-{uuid.uuid4().hex[:8]}"
    store.put(b"", f"{FOLDER}/{claim}")
    return [*claims, claim]


class OwnedStore:
    """A store that checks before each write that its last claim is still `claim`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.claim = ""
        self.late_writes = LateWrites()
        self.read = store.read
        self.open = store.open

    def put(self, source: Path | bytes, name: str, on_progress: OnProgress = lambda num_bytes: None) -> None:
        self._check_claim()
        self.late_writes.begin_upload(name)
        self._store.put(source, name, on_progress)
        self.late_writes.note_upload(name, self._store.version(name))

    def remove(self, name: str) -> None:
        self._check_claim()
        self._store.remove(name)
        self.late_writes.note_removal(name)

    def _check_claim(self) -> None:
        if read_claims(self._store)[-1:] != [self.claim]:
            raise ResourceError(f"{self._store.url} was emptied or claimed by another driver during an upload.")
