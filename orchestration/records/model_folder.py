"""Moves a new export into a run's `model/`, and keeps the files that the user has added or edited there."""

from __future__ import annotations

import filecmp
import hashlib
import json
import logging
import shutil
from collections.abc import Mapping
from itertools import count
from pathlib import Path

from quorum.utils.storage import fsync_dir, remove_directory, write_atomic

from .retired import reinstate, retire

_LOG = logging.getLogger(__name__)

FOLDER = "model"
MARKER = "config.json"
"""The file that is written last. Without it, the folder holds no complete model."""
LISTING = "exported_files.json"
"""The file that lists Quorum's own files in the folder. It has the hash of each, except for the weights."""
_WEIGHTS = ("model.safetensors", "model-*-of-*.safetensors", "model.*.index.json", "adapter_model.safetensors")


def has_model(run: Path) -> bool:
    """Return whether `model/` holds a finished export with all its weights."""
    folder = run / FOLDER
    weights = [name for name, digest in _read_listing(folder).items() if not digest]
    return all((folder / name).is_file() for name in (MARKER, *weights))


def install_model(staged: Path, run: Path) -> None:
    """Make the export in the directory `staged` the run's `model/`. Raise OSError or StorageError on failure.

    The user's files never leave the folder, so a crash cannot lose them.
    """
    folder = run / FOLDER
    listing = {name: _fingerprint(staged / name) for name in _file_names(staged)}
    (staged / LISTING).write_text(json.dumps(listing, indent=1) + "\n", encoding="utf-8")
    reinstate(run, [folder / name for name in listing])
    if not folder.exists():
        staged.rename(folder)
        fsync_dir(run)
        return
    own = _own_files(folder)
    for name in listing.keys() - own:
        _set_aside(folder / name, staged / name)
    outdated = [folder / name for name in own - listing.keys()]
    (folder / MARKER).unlink(missing_ok=True)
    retire(run, outdated)
    for file in outdated:
        file.unlink()
    for name in sorted([*listing, LISTING], key=lambda name: name == MARKER):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.move(staged / name, folder / name)  # `model/` may be a link to another disk.
    fsync_dir(folder)
    remove_directory(staged)


def rewrite_own_file(run: Path, name: str, text: str) -> None:
    """Replace a text file of `model/`, unless the user has edited it. Raise OSError or StorageError on failure."""
    folder = run / FOLDER
    listing = _read_listing(folder)
    if listing.get(name) != _fingerprint(folder / name):
        return
    write_atomic(folder / name, text)
    write_atomic(folder / LISTING, json.dumps({**listing, name: _fingerprint(folder / name)}, indent=1) + "\n")


def _own_files(folder: Path) -> set[str]:
    """Return the names of the files that an earlier export wrote, unless they have been edited."""
    listing = _read_listing(folder)
    if not listing:  # The files cannot be told apart, so only the weights count as Quorum's.
        listing = {name: "" for name in _file_names(folder) if name.rpartition("/")[0] in ("", "adapter")}
    present = (name for name in _file_names(folder) if name in listing)
    return {name for name in present if listing[name] == _fingerprint(folder / name)}


def _set_aside(file: Path, replacement: Path) -> None:
    """Rename the user's `file`, if it exists and differs from its `replacement`."""
    if not file.is_file() or filecmp.cmp(file, replacement, shallow=False):
        return
    candidates = (file.with_name(f"{file.name}.kept-{number}") for number in count(1))
    kept = next(path for path in candidates if not path.exists())
    file.rename(kept)
    _LOG.info(f"The export replaces {file}, which you may have edited. The earlier file is now {kept.name}.")


def _read_listing(folder: Path) -> Mapping[str, str]:
    try:
        return dict(json.loads((folder / LISTING).read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}


def _file_names(folder: Path) -> list[str]:
    return sorted(file.relative_to(folder).as_posix() for file in folder.rglob("*") if file.is_file())


def _fingerprint(file: Path) -> str:
    """Hash a file. Return "" for weights, which are too large to read again."""
    if any(map(file.match, _WEIGHTS)):
        return ""
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()
