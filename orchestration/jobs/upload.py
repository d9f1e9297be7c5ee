"""Selects the files that a job uploads to the cluster, and gives Ray a folder that holds only those."""

from __future__ import annotations

import glob
import logging
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from quorum.configs.secrets import has_credentials
from quorum.errors import join_names

RUNS = "/runs/"
"""The pattern of the run directories, which are never uploaded."""
MAX_SEARCHED_BYTES = 256 << 10
"""The size above which a file counts as data, and is not searched for secrets."""
MAX_LISTED = 20
_CREDENTIALS = re.compile(
    r"(?:.*[._-])?(?:credentials?|secrets?|passwords?|api[_-]?keys?|access[_-]?keys|service[_-]?account|kubeconfig)"
    r"(?:\.[\w.]+)?|client_secret.*|(?:(?:hf|auth|access|api)[_-])?token(?:\.(?:txt|json))?|id_(?:rsa|dsa|ecdsa|ed25519)\w*"
    r"|(?:credentials|secrets)[_-].*|_?netrc|.*\.(?:env|pem|key|p12|pfx|ppk|jks|keystore|keytab|kdbx|tfvars|tfstate)",
    re.IGNORECASE,
)
"""Matches the names of files and folders that usually hold credentials."""
# Extensions of the files that a run may read from a model or data directory. Files with other extensions may be left
# out of the upload to the cluster without causing an error.
_READ_SUFFIXES = frozenset(
    ".safetensors .bin .json .jsonl .parquet .arrow .csv .tsv .gz .model .tiktoken .txt .jinja .py .yaml".split()
)


@dataclass(slots=True)
class Upload:
    """The contents of a directory, divided by whether they are uploaded. All paths are relative to `top`."""

    top: Path
    files: set[Path] = field(default_factory=set)
    empty_folders: set[Path] = field(default_factory=set)
    """The folders that are empty on disk. One whose files are all left out is omitted, as in Ray's own upload."""
    hidden: list[Path] = field(default_factory=list)
    """The hidden files and folders that are left out, and the links to any."""
    credentials: list[Path] = field(default_factory=list)
    """The files that are left out because of their names or contents."""
    named_credentials: list[Path] = field(default_factory=list)
    """The files that look like credentials, but are uploaded because the configuration names them."""

    def notes(self) -> list[str]:
        """Return the sentences that tell the user what is left out."""
        kinds = {
            "leaves out these hidden files": self.hidden,
            "leaves out these files, which seem to hold credentials": self.credentials,
            "includes these files, which seem to hold credentials, because the settings name them": (
                self.named_credentials
            ),
        }
        return [
            f"The upload of {self.top} {what}: {join_names(sorted(map(str, paths)), MAX_LISTED)}"
            for what, paths in kinds.items()
            if paths
        ]

    def link_into(self, folder: Path) -> None:
        """Fill `folder` with links to the selected files. Ray packs the files that the links point to."""
        parents = {name.parent for name in self.files}
        for name in {Path(), *parents, *self.empty_folders}:
            (folder / name).mkdir(parents=True, exist_ok=True)
        for name in self.files:
            (folder / name).symlink_to(self.top / name)


def select_upload(directory: Path, excludes: Sequence[str] = (), named: Iterable[str] = ()) -> Upload:
    """Select the files of `directory` to upload.

    Args:
        directory: The job's working directory, or a Python package.
        excludes: Patterns to leave out, besides those of Ray, .gitignore and .rayignore.
        named: The relative paths and globs in the job's settings. They may be hidden. Only a file that is named by
            itself may hold credentials.
    """
    from ray._private import ray_constants
    from ray._private.runtime_env import packaging  # Ray has no public API for its exclusion rules.

    upload = Upload(Path(os.path.abspath(directory)))
    top = upload.top
    wanted = {Path(os.path.normpath(name)) for name in named}
    needed = wanted.union(*(matching_files(top, str(name)) for name in wanted))
    on_the_way = {folder for name in needed for folder in name.parents}

    def is_left_out(path: Path) -> bool:
        name = path.relative_to(top)
        if name in on_the_way or name == Path():
            return False
        start = next((folder for folder in name.parents if folder in needed), Path())
        if name not in needed and _is_hidden(path, top / start):
            upload.hidden.append(name)
            return True
        if path.is_file() and _is_credential(path, name.relative_to(start)):
            (upload.named_credentials if name in wanted else upload.credentials).append(name)
            return name not in wanted
        return False

    def add(path: Path) -> None:
        if path.is_file():
            upload.files.add(path.relative_to(top))
        elif path.is_dir() and not any(path.iterdir()):
            upload.empty_folders.add(path.relative_to(top))

    is_excluded = packaging._get_excludes(top, [*ray_constants.get_runtime_env_default_excludes(), RUNS, *excludes])
    reads_gitignore = os.environ.get(ray_constants.RAY_RUNTIME_ENV_IGNORE_GITIGNORE, "0") != "1"

    packaging._dir_travel(top, [is_excluded, is_left_out], add, reads_gitignore, logging.getLogger(__name__))
    return upload


def _is_hidden(path: Path, start: Path) -> bool:
    """Return whether the way from the folder `start` to `path`, or to the target of its links, has a hidden part."""
    target = Path(os.path.realpath(path))
    shared = os.path.commonpath([target, os.path.realpath(start)])
    return any(part.startswith(".") for part in (*path.relative_to(start).parts, *target.relative_to(shared).parts))


def _is_credential(file: Path, name: Path) -> bool:
    """Return whether a file seems to hold credentials. Python modules such as `secrets.py` are judged by content."""
    is_code = file.suffix == ".py"
    if not is_code and any(map(_CREDENTIALS.fullmatch, (*name.parts, file.resolve().name))):
        return True
    if file.stat().st_size > MAX_SEARCHED_BYTES:
        return False
    try:
        return has_credentials(file.read_text(encoding="utf-8", errors="replace"), is_code=is_code)
    except PermissionError:  # Another user keeps this file private.
        return True


def matching_files(folder: Path, pattern: str) -> set[Path]:
    """Return the files that a file name, directory name or glob refers to, relative to `folder`."""
    names = [pattern] if os.path.exists(folder / pattern) else glob.glob(pattern, root_dir=folder, recursive=True)
    files = set()
    for name in names:
        if (folder / name).is_dir():
            inside = glob.glob("**", root_dir=folder / name, recursive=True)  # Skips hidden files and folders.
            files |= {Path(name, file) for file in inside if Path(file).suffix in _READ_SUFFIXES}
        else:
            files.add(Path(name))
    return {Path(os.path.normpath(file)) for file in files if (folder / file).is_file()}
