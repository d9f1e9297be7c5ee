"""Selects the files that a job uploads to the cluster, and gives Ray a folder that holds only those."""

from __future__ import annotations

import glob
import logging
import os
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from quorum.configs.secrets import has_credentials
from quorum.errors import ConfigError, join_names
from quorum.utils.text_files import read_text

from .read_files import files_read_from

RUNS = "/runs/"
"""The pattern of the run directories, which are never uploaded."""
LIST_FILE = ".quorum-upload"
"""The file in which a user lists further files, folders and globs to upload, one per line."""
MAX_LISTED = 20
_PROJECT_FILES = (
    *("*.py", "*.so", "pyproject.toml", "setup.cfg", "requirements*.txt", "uv.lock"),
    *("*.egg-info/*", "*.dist-info/*"),
)
"""The patterns of Python modules and of a project's metadata, which declares its plug-ins and dependencies."""
PROJECT = "<project>"
"""Stands among a job's named paths for all files that match `_PROJECT_FILES`."""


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
    """The files that are left out because of their contents."""
    unused: list[Path] = field(default_factory=list)
    """The files that are left out because the run does not read them."""
    named_credentials: list[Path] = field(default_factory=list)
    """The files that look like credentials, but are uploaded because the settings or `LIST_FILE` name them."""

    @property
    def size(self) -> int:
        """The total size of the selected files, in bytes."""
        return sum((self.top / name).stat().st_size for name in self.files)

    def notes(self) -> list[str]:
        """Return the sentences that tell the user what is left out."""
        kinds = {
            "leaves out these hidden files": self.hidden,
            f"leaves out these files, which the run does not read (to add one, list it in {LIST_FILE})": self.unused,
            "leaves out these files, which seem to hold credentials": self.credentials,
            "includes these files, which seem to hold credentials, because you have named them": self.named_credentials,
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


def select_upload(directory: Path, excludes: Sequence[str] = (), named: Collection[str] = ()) -> Upload:
    """Select the files in `directory` that `named` and its `LIST_FILE` name.

    Args:
        directory: The job's working directory, or a Python package.
        excludes: Patterns to leave out, besides those of Ray, .gitignore and .rayignore.
        named: The relative paths and globs in the job's settings. They may be hidden. Only a file that is named by
            itself may hold credentials. A folder stands for the files that a run reads from it, or for all of its files
            if its name ends in a slash. `PROJECT` stands for the Python files and the project's metadata.

    Raises:
        ConfigError: A line of `LIST_FILE` adds no file to the upload.
    """
    from ray._private import ray_constants
    from ray._private.runtime_env import packaging  # Ray has no public API for its exclusion rules.

    upload = Upload(Path(os.path.abspath(directory)))
    top = upload.top
    listed = _listed_paths(top)
    wanted = {Path(os.path.normpath(name)) for name in (*named, *listed)}
    needed = wanted.union(*(_matches(top, str(name)) for name in wanted))
    on_the_way = {folder for name in needed for folder in name.parents}
    whole = (*listed, *(name for name in named if name.endswith("/")))
    whole_folders = set[Path]().union(*(_matches(top, name) for name in whole)) - {Path()}
    read = set[Path]().union(*(matching_files(top, name) for name in (*named, *listed) if Path(name).parts))
    project_files = _PROJECT_FILES if PROJECT in named else ()

    def is_left_out(path: Path) -> bool:
        name = path.relative_to(top)
        if name in on_the_way or name == Path():
            return False
        start = next((folder for folder in name.parents if folder in needed), Path())
        if name not in needed and _is_hidden(path, top / start):
            upload.hidden.append(name)
            return True
        is_read = name in read or not whole_folders.isdisjoint(name.parents)
        if path.is_file() and not is_read and not any(map(name.match, project_files)):
            upload.unused.append(name)
            return True
        return False

    def add(path: Path) -> None:
        if path.is_file():
            upload.files.add(path.relative_to(top))
        elif path.is_dir() and not any(path.iterdir()):
            upload.empty_folders.add(path.relative_to(top))

    is_excluded = packaging._get_excludes(top, [*ray_constants.get_runtime_env_default_excludes(), RUNS, *excludes])
    reads_gitignore = os.environ.get(ray_constants.RAY_RUNTIME_ENV_IGNORE_GITIGNORE, "0") != "1"

    packaging._dir_travel(top, [is_excluded, is_left_out], add, reads_gitignore, logging.getLogger(__name__))
    if upload.size <= ray_constants.DASHBOARD_CLIENT_MAX_SIZE:  # A larger upload is refused anyway.
        _leave_out_credentials(upload, wanted)
    _check_listed(upload, listed)
    return upload


def _listed_paths(top: Path) -> list[str]:
    if not (top / LIST_FILE).is_file():
        return []
    lines = [line.strip() for line in read_text(top / LIST_FILE).splitlines()]
    return [line for line in lines if line and not line.startswith("#")]


def _check_listed(upload: Upload, listed: Iterable[str]) -> None:
    uploaded = upload.files.union(*(file.parents[:-1] for file in upload.files))
    for pattern in listed:
        if uploaded.isdisjoint(_matches(upload.top, pattern)):
            raise ConfigError(
                f"{upload.top / LIST_FILE} lists {pattern}, but that adds no file to the upload. Give a file, folder "
                f"or glob inside {upload.top}, and check that .gitignore and .rayignore do not exclude it."
            )


def _is_hidden(path: Path, start: Path) -> bool:
    """Return whether the way from the folder `start` to `path`, or to the target of its links, has a hidden part."""
    target = Path(os.path.realpath(path))
    shared = os.path.commonpath([target, os.path.realpath(start)])
    return any(part.startswith(".") for part in (*path.relative_to(start).parts, *target.relative_to(shared).parts))


def _leave_out_credentials(upload: Upload, wanted: set[Path]) -> None:
    for name in sorted(upload.files):
        status = (upload.top / name).stat()
        if _has_credentials(upload.top / name, (status.st_size, status.st_mtime_ns)):
            (upload.named_credentials if name in wanted else upload.credentials).append(name)
    upload.files.difference_update(upload.credentials)


@lru_cache(maxsize=10_000)
def _has_credentials(file: Path, version: tuple[int, int]) -> bool:
    """Search each `version` of a file for credentials only once, although a submission selects its files repeatedly."""
    try:
        text = file.read_text(encoding="utf-8", errors="replace")
    except PermissionError:  # Another user keeps this file private.
        return True
    is_code = file.suffix == ".py"  # A URL with a password is usually an example there.
    is_binary = "\0" in text  # Random bytes often resemble such a URL.
    return has_credentials(text, with_urls=not is_code and not is_binary)


def _matches(folder: Path, pattern: str) -> set[Path]:
    """Return the files and folders that a name or glob refers to, relative to `folder`."""
    names = [pattern] if os.path.exists(folder / pattern) else glob.glob(pattern, root_dir=folder, recursive=True)
    return {Path(os.path.normpath(name)) for name in names}


def matching_files(folder: Path, pattern: str) -> set[Path]:
    """Return the files that a file name, directory name or glob refers to, relative to `folder`."""
    files = set()
    for name in _matches(folder, pattern):
        if (folder / name).is_dir():
            files |= {name / file for file in files_read_from(folder / name)}
        else:
            files.add(name)
    return {Path(os.path.normpath(file)) for file in files if (folder / file).is_file()}
