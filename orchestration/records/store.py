"""Reads and writes the files of an object store or a mounted folder, through fsspec."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import IO, Any, NamedTuple

from quorum.errors import ConfigError, QuorumError, ResourceError, one_line

_PACKAGES = {
    **dict.fromkeys(("s3", "s3a"), "s3fs"),
    **dict.fromkeys(("gs", "gcs"), "gcsfs"),
    **dict.fromkeys(("az", "abfs", "abfss"), "adlfs"),
}
"""The package of each object store's protocol. These stores need no folders, and replace an object atomically."""
_GET_OPTIONS = {"s3fs": {"max_concurrency": 1}}
"""s3fs continues a download after a dropped connection only if it reads the file as one stream."""
_VERSION_KEYS = ("ETag", "generation", "etag", "mtime")
"""The detail that changes when an object is replaced, in s3fs, gcsfs, adlfs and a mounted folder."""

# A file:// store is written in chunks of this size, so that progress is visible within a file.
_CHUNK_BYTES = 8 << 20
OnProgress = Callable[[int], None]
"""Called when an upload advances, with the number of bytes sent since the previous call."""


class StoredObject(NamedTuple):
    """An entry of a store's listing."""

    size: int
    version: str
    """The object's ETag, generation or modification time. It is empty if the store reports none."""


def is_url(text: str) -> bool:
    """Return whether `text` is the URL of a store, as opposed to a local path."""
    return "://" in text


class Store:
    """The files under one remote URL, addressed by relative name.

    Access goes through fsspec, which reads credentials and the server address from the environment. The methods pass on
    fsspec's exceptions unchanged.
    """

    def __init__(self, url: str) -> None:
        """Open the store. Raise ConfigError if the URL is invalid or the package for its protocol is missing."""
        self.url = url.rstrip("/")
        protocol, _, folder = url.partition("://")
        if not folder.strip("/"):
            raise ConfigError(f"{url!r} does not name a folder in a store. Use a URL like s3://BUCKET/PREFIX.")
        self._is_local = protocol in ("file", "local")
        self._package = _PACKAGES.get(protocol, "")
        try:
            from fsspec.core import url_to_fs

            options = {"auto_mkdir": True} if self._is_local else {}
            self._files, root = url_to_fs(self.url, use_listings_cache=False, **options)
        except ImportError as error:
            package = "fsspec" if error.name == "fsspec" else self._package
            why = f"{package} is not installed. Run `pip install {package}`." if package else str(error)
            raise ConfigError(f"Cannot open {url}: {why}") from error
        except ValueError as error:
            raise ConfigError(f"Cannot open {url}: {error}. Use a URL like s3://BUCKET/PREFIX.") from error
        self._root = str(root).rstrip("/")

    def check_atomic_writes(self) -> None:
        """Raise ConfigError if an interrupted upload could damage a file in this kind of store."""
        if not self._is_local and not self._package:
            raise ConfigError(
                f"run.copy_to: Quorum cannot replace files atomically at {self.url}, so an interrupted upload could "
                "damage the copy. Use an s3://, gs:// or az:// URL, or a mounted folder as file:///PATH."
            )

    def sizes(self, folder: str = "") -> dict[str, int]:
        """Return the size in bytes of every file, by its name in `folder`."""
        return {name: found.size for name, found in self.listing(folder).items()}

    def listing(self, folder: str = "") -> dict[str, StoredObject]:
        """Return every file, by its name in `folder`. Names that lead out of it are skipped."""
        top = f"{self._root}/{folder}".rstrip("/")
        found: Mapping[str, Mapping[str, Any]] = self._files.find(top, detail=True)
        start = len(top) + 1
        objects = {path[start:]: StoredObject(int(facts["size"]), _version(facts)) for path, facts in found.items()}
        return {name: one for name, one in objects.items() if {"", ".."}.isdisjoint(name.split("/"))}

    def version(self, name: str) -> str:
        """Return the version that a listing would show for a file, or "" if the file does not exist."""
        try:
            return _version(self._files.info(f"{self._root}/{name}"))
        except FileNotFoundError:
            return ""

    def read(self, name: str) -> bytes | None:
        """Return the content of a small file, or None if it does not exist."""
        try:
            return bytes(self._files.cat_file(f"{self._root}/{name}"))
        except FileNotFoundError:
            return None

    def open(self, name: str) -> IO[bytes]:
        """Open a file for reading. Only the requested bytes are downloaded."""
        file: IO[bytes] = self._files.open(f"{self._root}/{name}", "rb", cache_type="none")
        return file

    def put(self, source: Path | bytes, name: str, on_progress: OnProgress = lambda num_bytes: None) -> None:
        """Upload bytes or a local file atomically. The file must not grow meanwhile. Only files report progress."""
        path = PurePosixPath(self._root, name)
        # Object stores publish an object atomically. A file system needs a temporary file and a rename.
        beside = str(path.with_name(f".{path.name}.tmp") if self._is_local else path)
        if self._is_local:  # A stalled writer may still have the temporary file open.
            Path(beside).unlink(missing_ok=True)
        if isinstance(source, bytes):
            self._files.pipe_file(beside, source)
        elif self._is_local:  # fsspec's local file system ignores callbacks.
            with open(source, "rb") as reader, self._files.open(beside, "wb") as writer:
                while chunk := reader.read(_CHUNK_BYTES):
                    writer.write(chunk)
                    on_progress(len(chunk))
        else:
            self._files.put_file(str(source), beside, callback=_progress_callback(on_progress))
        if self._is_local:
            os.replace(beside, path)

    def get(self, files: Mapping[str, Path]) -> None:
        """Download each named file to its local path, several at a time. Missing folders are created."""
        for file in files.values():
            file.parent.mkdir(parents=True, exist_ok=True)
        if files:
            sources = [f"{self._root}/{name}" for name in files]
            targets = [str(file) for file in files.values()]
            self._files.get(sources, targets, **_GET_OPTIONS.get(self._package, {}))

    def remove(self, name: str) -> None:
        """Remove a file if it exists."""
        with suppress(FileNotFoundError):
            self._files.rm_file(f"{self._root}/{name}")
        if self._is_local:  # An empty folder would be mistaken for a checkpoint.
            with suppress(OSError):
                for folder in PurePosixPath(name).parents[:-1]:
                    os.rmdir(self._root / folder)


def _version(facts: Mapping[str, Any]) -> str:
    """Extract the version from fsspec's details of an object. Azure quotes an ETag only in some responses."""
    version = next((facts[key] for key in _VERSION_KEYS if facts.get(key)), "")
    return str(version).strip('"')


def _progress_callback(on_progress: OnProgress) -> Any:
    """Adapt `on_progress` to fsspec's callback class, which reports running totals."""
    from fsspec.callbacks import Callback

    reported = 0

    def report(size: int | None, total: int, **_: Any) -> None:
        nonlocal reported
        if total > reported:
            on_progress(total - reported)
            reported = total

    return Callback(hooks={"progress": report})


@contextmanager
def store_errors(store: Store) -> Iterator[None]:
    """Convert the storage library's exceptions to ResourceError."""
    try:
        yield
    except QuorumError:
        raise
    except Exception as error:  # Storage libraries raise arbitrary exception types.
        raise ResourceError(
            f"{store.url} cannot be used ({type(error).__name__}: {one_line(error)}). Check the URL, the network and "
            "the credentials in the environment."
        ) from error
