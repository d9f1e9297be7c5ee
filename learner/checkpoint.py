"""Atomic writing and verification of learner checkpoints and exported models.

A checkpoint is written to a staging directory, hashed, fsynced and then renamed, so it is either complete or absent.
All ranks must share the file system.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from quorum.errors import LearnerError
from quorum.utils.storage import fsync_dir, nearest_folder, storage_errors

DIRECTORY = "learner"
MANIFEST = "manifest.json"
BASE_HASH = "base_weights_hash"
"""The key under which a LoRA checkpoint's manifest.json stores the hash of the frozen base weights."""
OLDER = "To resume from an older checkpoint, write its name into checkpoints/latest."
ALMOST_FULL_BYTES = 1 << 22
"""A failed write is attributed to a full disk if fewer than this many bytes are free."""
XXH3 = "xxh3:"
"""The prefix of a 128-bit XXH3 checksum, which the large files get. A hash without a prefix is BLAKE2b."""
_RUST_OS_ERROR = re.compile(r"\(os error (\d+)\)")


def temporary_path(final: Path) -> Path:
    """Return the temporary path at which a directory is written before it is renamed to `final`."""
    return final.with_name(f"{final.name}.partial")


def staging_directory(path: Path) -> Path:
    """Return the temporary directory in which the ranks write the learner's files for the checkpoint at `path`."""
    return temporary_path(path / DIRECTORY)


@contextmanager
def weight_write_errors(path: Path) -> Iterator[None]:
    """Raise `StorageError` in place of any failure to write weights inside the `with` block.

    Torch's writers report a full disk as a generic RuntimeError. To tell whether the disk was full, this function
    checks the free space while the partly written file still occupies it. safetensors and tokenizers give the error
    number only in their messages.
    """
    with storage_errors(path):
        try:
            yield
        except RuntimeError as error:
            if shutil.disk_usage(nearest_folder(path)).free >= ALMOST_FULL_BYTES:
                raise
            raise OSError(errno.ENOSPC, str(error)) from error
        except Exception as error:
            if not (number := _RUST_OS_ERROR.search(str(error))):
                raise
            raise OSError(int(number[1]), str(error)) from error


def clear_staging(path: Path) -> None:
    """Create an empty staging directory before the ranks write a checkpoint, removing any leftover files.

    Raises:
        StorageError: the directory could not be created.
    """
    with weight_write_errors(path):
        shutil.rmtree(staging_directory(path), ignore_errors=True)
        staging_directory(path).mkdir(parents=True)


def hash_file(path: Path) -> str:
    """Fsync a file and return its 128-bit BLAKE2b hash."""
    with path.open("rb") as file:
        os.fsync(file.fileno())
        return hashlib.file_digest(file, lambda: hashlib.blake2b(digest_size=16)).hexdigest()


def has_hash(path: Path, expected: str) -> bool:
    """Return whether a file has the hash `expected` from a learner's manifest."""
    if not expected.startswith(XXH3):
        return hash_file(path) == expected
    import xxhash

    with path.open("rb") as file:
        return XXH3 + hashlib.file_digest(file, xxhash.xxh3_128).hexdigest() == expected


def publish_checkpoint(path: Path, hashes: Mapping[str, str], description: Mapping[str, Any]) -> Path:
    """Complete a checkpoint: write its manifest.json, then rename its temporary directory to `path`/learner.

    `hashes` holds the ranks' hashes of their files, by relative path. DeepSpeed's few small files are hashed here.
    `description` holds the manifest's other fields, such as the number of ranks. An existing `path`/learner is
    replaced.

    Returns:
        The final path of the learner's files.

    Raises:
        StorageError: the checkpoint could not be written.
    """
    staged, final = staging_directory(path), path / DIRECTORY
    with weight_write_errors(final):
        manifest = staged / MANIFEST
        names = {str(file.relative_to(staged)) for file in staged.rglob("*") if file.is_file()}
        files = {name: hashes.get(name) or hash_file(staged / name) for name in sorted({*names, *hashes})}
        manifest.write_text(json.dumps({**description, "files": files}, indent=1) + "\n")
        hash_file(manifest)
        for directory in [staged, *(d for d in staged.rglob("*") if d.is_dir())]:
            fsync_dir(directory)
        replaced = final.with_name(f"{DIRECTORY}.replaced")
        if final.exists():
            shutil.rmtree(replaced, ignore_errors=True)
            final.rename(replaced)
        staged.rename(final)
        fsync_dir(path)
        shutil.rmtree(replaced, ignore_errors=True)
    return final


def read_manifest(path: Path) -> dict[str, Any]:
    """Read the learner's manifest from the checkpoint at `path`.

    Raises:
        LearnerError: the manifest cannot be read, because the checkpoint is missing or incomplete.
    """
    manifest = path / DIRECTORY / MANIFEST
    try:
        return dict(json.loads(manifest.read_text()))
    except (OSError, ValueError) as error:
        raise LearnerError(
            f"{path} holds no complete learner checkpoint, because {manifest} cannot be read ({error}). {OLDER}"
        ) from error


def verify_share(path: Path, manifest: Mapping[str, Any], rank: int, world_size: int) -> None:
    """Check this rank's share of the checkpoint's files against the hashes in the manifest.

    The ranks divide the files among them, so that each file is read once.

    Raises:
        LearnerError: a file is missing or damaged. The message names the file.
    """
    for name in sorted(manifest["files"])[rank::world_size]:
        file = path / DIRECTORY / name
        if not file.is_file():
            raise LearnerError(f"Checkpoint file {file} is missing. {OLDER}")
        if not has_hash(file, manifest["files"][name]):
            raise LearnerError(f"Checkpoint file {file} is damaged: its hash does not match the manifest. {OLDER}")
