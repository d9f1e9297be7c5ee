"""Describes the files in which `quorum.train` saves a function object, without executing them.

A saved function consists of a loader, `NAME_HASH.py`, and the file `NAME_HASH.pickle` that the loader reads.
"""

from __future__ import annotations

import ast
import hashlib
import os
import re
from contextlib import suppress
from pathlib import Path

INPUTS_FOLDER = ".inputs"
"""The objects of the run `runs/a` are saved in `runs/.inputs/a`."""
COPY_PREFIX = "copy-"
"""Starts the name of the subfolder for a function whose file name is already taken."""
_LOADER_NAME = re.compile(r".+_[0-9a-f]{16}\.py")
_IMPORT_FOLDERS = re.compile(r"^sys\.path \+= \[folder for folder in (\[.*\]) if ", re.MULTILINE)


def is_saved_function(source: str | Path) -> bool:
    """Return whether the part of a function's address before the colon names a loader."""
    path = Path(source)
    if not _LOADER_NAME.fullmatch(path.name):
        return False
    return INPUTS_FOLDER in path.parts or os.path.exists(path.with_suffix(".pickle"))


def content_hash(loader: Path) -> str:
    """Hash the bytes of a loader and its pickle. A file that cannot be read is left out."""
    digest = hashlib.blake2b(digest_size=16)
    for path in filter(os.path.isfile, (loader, loader.with_suffix(".pickle"))):
        with suppress(OSError), path.open("rb") as file:
            digest.update(hashlib.file_digest(file, "blake2b").digest())
    return digest.hexdigest()


def without_copy_folders(text: str) -> str:
    """Replace the address of each copy in `text` with the address of the function that was saved first."""
    return re.sub(rf"/{COPY_PREFIX}[0-9a-f]+/", "/", text)


def moved_import_folders(loader: Path) -> list[str]:
    """Return the likely new places of the folders that a loader adds to `sys.path`, for those that are gone.

    For example, `/old/project/src` is looked for as `src` in the folder above `runs/` and in the working directory.
    """
    found = _IMPORT_FOLDERS.search(loader.read_text(encoding="utf-8"))
    gone = [Path(one) for one in ast.literal_eval(found[1]) if not os.path.exists(one)] if found else []
    projects = [*(one.parent.parent for one in loader.parents if one.name == INPUTS_FOLDER), Path.cwd()]
    moved = [project / existing_tail(folder, project) for folder in gone for project in projects]
    return list(dict.fromkeys(map(str, moved)))


def existing_tail(path: Path, folder: Path) -> Path:
    """Return the longest end of the absolute `path` that exists inside `folder`, or an empty path."""
    tails = (Path(*path.parts[start:]) for start in range(1, len(path.parts)))
    return next((tail for tail in tails if os.path.exists(folder / tail)), Path())
