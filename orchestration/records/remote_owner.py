"""Decides whether a run directory may upload to a store: only if it continues what the store holds."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

from quorum.errors import ConfigError, DataError, one_line

from .checkpoint import latest_name
from .remote_layout import StoredCheckpoints, files_of_run
from .retired import read_retired
from .rollbacks import Rollbacks
from .run_dir import RunInfo
from .store import Store


class NotTheOwner(ConfigError):
    """The store belongs to another run, or to another directory of the same run."""


class StoredInfo(NamedTuple):
    """The fields of a store's `run.json` that identify its writer."""

    run_id: str
    incarnation: int
    driver: str


def read_stored_info(store: Store) -> StoredInfo | None:
    """Read the store's run.json, or return None if that file does not exist."""
    text = store.read("run.json")
    if text is None:
        return None
    try:
        info = json.loads(text)
        drivers = info.get("drivers") or [info["run_id"]]
        return StoredInfo(str(info["run_id"]), int(info["incarnation"]), str(drivers[-1]))
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise DataError(
            f"{store.url}/run.json does not describe a Quorum run ({one_line(error)}). Check the URL."
        ) from error


def check_may_own(store: Store, held: StoredInfo, owner: str, run: Path, info: RunInfo) -> None:
    """Raise NotTheOwner unless the directory `run` descends from the store's owner, and has all of its progress.

    `owner` is the driver of the store's last claim. Without a claim, the writer of its `run.json` is the owner.
    """
    if held.run_id != info.run_id:
        raise NotTheOwner(
            f"run.copy_to: {store.url} holds run {held.run_id}, but this is run {info.run_id}. Choose another URL."
        )
    owner = owner or held.driver
    last_shared_attempt = info.incarnation if held.driver == info.lineage[-1] else info.incarnation - 1
    has_later_attempt = held.driver == owner and held.incarnation > last_shared_attempt
    if owner not in info.lineage or has_later_attempt or _has_later_checkpoint(store, run):
        raise NotTheOwner(
            f"run.copy_to: the run has continued in another directory, so {store.url} does not belong to {run}. To "
            f"continue the stored run, stop its driver and run `quorum train --resume {store.url} "
            f"run.dir=NEW_DIRECTORY`. To continue {run}, resume it with another URL in run.copy_to."
        )


def _has_later_checkpoint(store: Store, run: Path) -> bool:
    """Return whether the store resumes from a later checkpoint than `run`, which that directory has never had."""
    if not (run / "checkpoints" / "latest").exists():  # A resume restores lost checkpoints.
        return False
    stored = StoredCheckpoints(store, files_of_run(store, ())).to_resume(Rollbacks(run))
    folder = f"checkpoints/{stored}"
    return stored > latest_name(run) and not (run / folder).exists() and folder not in read_retired(run)
