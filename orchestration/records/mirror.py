"""A run's directory, copied into a store while the run goes on: what a resume finds there is always one whole state."""

from __future__ import annotations

import json
import logging
import os
import shutil
import stat
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.configs.secrets import refuse_secrets
from quorum.errors import ConfigError, DataError, QuorumError, ResourceError, one_line
from quorum.learner.checkpoint import MANIFEST
from quorum.orchestration.records.run_dir import SUBDIRECTORIES, is_taken, read_info
from quorum.ray_job import refuse_run_dir_in_upload
from quorum.storage import storage_errors

# ---- A folder outside of the cluster, by its URL: an object store, or whatever else fsspec reaches.

_PACKAGES = {"s3": "s3fs", "s3a": "s3fs", "gs": "gcsfs", "gcs": "gcsfs", "abfs": "adlfs", "az": "adlfs"}
"""What fsspec needs besides, by protocol."""


_CHUNK_BYTES = 8 << 20
"""A file:// store is written in chunks of this size, so that progress is visible within a file."""
OnProgress = Callable[[int], None]
"""Called when an upload advances, with the number of bytes sent since the previous call."""


def is_url(text: str) -> bool:
    """Whether a text names a folder of a store, and not a path."""
    return "://" in text


class Store:
    """Files below one URL, by their names relative to it. Methods raise what the store's own library raises.

    Credentials and the address of the server are the environment's, as that library reads them.
    """

    def __init__(self, url: str) -> None:
        """Raises ConfigError where `url` is none, or nothing is installed that reaches it."""
        self.url = url.rstrip("/")
        protocol, _, folder = url.partition("://")
        if not folder.strip("/"):
            raise ConfigError(f"{url!r} names no folder of a store; wanted a URL like s3://BUCKET/PREFIX")
        self._is_local = protocol in ("file", "local")
        try:
            from fsspec.core import url_to_fs

            options = {"auto_mkdir": True} if self._is_local else {}
            self._files, root = url_to_fs(self.url, use_listings_cache=False, **options)
        except ImportError as error:
            package = "fsspec" if error.name == "fsspec" else _PACKAGES.get(protocol)
            why = f"{package} is not installed: `pip install {package}`" if package else str(error)
            raise ConfigError(f"{url} cannot be reached: {why}") from error
        except ValueError as error:
            raise ConfigError(f"{url} cannot be reached: {error}; wanted a URL like s3://BUCKET/PREFIX") from error
        self._root = str(root).rstrip("/")

    def sizes(self) -> dict[str, int]:
        """Size of every file by its name."""
        found: Mapping[str, Mapping[str, Any]] = self._files.find(self._root, detail=True)
        start = len(self._root) + 1
        return {path[start:]: int(facts["size"]) for path, facts in found.items() if path[start:]}

    def read(self, name: str) -> bytes | None:
        """Content of a small file; None where there is none."""
        try:
            return bytes(self._files.cat_file(f"{self._root}/{name}"))
        except FileNotFoundError:
            return None

    def put(self, source: Path | bytes, name: str, on_progress: OnProgress = lambda num_bytes: None) -> None:
        """Copy a file here, or write a small one, whole or not at all."""
        path = PurePosixPath(self._root, name)
        # An object is there once it is whole, a file of a file system is not.
        beside = str(path.with_name(f".{path.name}.tmp") if self._is_local else path)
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
        """Copy files from here, several at a time; missing folders are made."""
        for file in files.values():
            file.parent.mkdir(parents=True, exist_ok=True)
        if files:
            self._files.get([f"{self._root}/{name}" for name in files], [str(file) for file in files.values()])

    def remove(self, name: str) -> None:
        """Remove a file, if it is there."""
        with suppress(FileNotFoundError):
            self._files.rm_file(f"{self._root}/{name}")
        if self._is_local:  # object stores have no folders; an empty one here would pass for a checkpoint
            with suppress(OSError):
                os.removedirs(PurePosixPath(self._root, name).parent)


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


# ---- The copy of a run that goes on

Signature = tuple[int, int]
"""Size and time of the last change (ns) of a local file: a copy is made again when they are others."""
TABLE = "copied.json"
"""In the store: the signature of every file when it was copied."""
LATEST = "checkpoints/latest"
LOOK_SECONDS = 5.0
"""Between two looks for new groups while a checkpoint is copied: a long run has many files, and so may a checkpoint."""
MAX_FAILED_UPLOADS = 3
"""After this many uploads of one file broke off midway, further attempts no longer count as progress. Otherwise a file
that always fails near its end would keep the final upload alive forever."""
_LAST = {"checkpoints": MANIFEST, "model": "config.json"}
"""Folders that are copied whole or not at all, with the file that goes last: without it nobody takes them for whole."""
_FOLDERS = ("groups/", "audit/", "checkpoints/", "model/", "tensorboard/", "trace/")


def read_table(store: Store) -> dict[str, Signature]:
    """What `TABLE` says; empty without one."""
    try:
        values = json.loads(store.read(TABLE) or b"{}")
        return {name: (int(size), int(changed)) for name, (size, changed) in values.items()}
    except (ValueError, TypeError, AttributeError):
        return {}


def files_of_run(store: Store, table: Mapping[str, Signature]) -> dict[str, int]:
    """Sizes of the copy's files by name; another run may lie below the same URL."""
    found = store.sizes()
    return {name: found[name] for name in found if name in table or "/" not in name or name.startswith(_FOLDERS)}


def whole_checkpoints(names: Iterable[str]) -> set[str]:
    """Of the files of a run, the checkpoints that are all there."""
    return {name.split("/")[1] for name in names if PurePosixPath(name).match(f"checkpoints/*/{MANIFEST}")}


class Mirror:
    """Copies a run into a store, a round at a time.

    consumes: the run directory, which others write.  produces: in every round first what the steps before a checkpoint
    left, then the checkpoint's files, then `latest`, which names it; then what the run has removed goes there too.
    """

    def __init__(self, run: Path, store: Store, on_progress: OnProgress = lambda num_bytes: None) -> None:
        self._run, self._store, self._on_progress = run, store, on_progress
        self._failures = Counter[str]()
        """Number of uploads of each file that sent some bytes and then failed."""
        self._there: dict[str, Signature | None] = {}
        """Files in the store; None: of an unknown state."""
        self._marked = ""
        """The checkpoint that `latest` names there."""
        self._table: dict[str, Signature] | None = None
        """What `TABLE` says; None before the first look."""
        self._links = run / "checkpoints" / ".copying"
        """Keep the files of a folder that is being copied, should the run remove it."""

    def copy(self) -> None:
        """One round. Raises whatever the store raises; the next round goes on where this one ended."""
        if self._table is None:
            self._look()
        # First of all: what took the place of a removed file is then among those that are copied.
        gone = [name for name in self._there if not (self._run / name).exists()]
        pointer = self._run / LATEST
        latest = pointer.read_text(encoding="utf-8").strip() if pointer.exists() else ""
        try:
            self._copy_files()
            whole = sorted(
                (path.parent.name for path in self._run.glob(f"checkpoints/step-*/{MANIFEST}")), reverse=True
            )
            for name in sorted(whole, key=lambda name: name != latest):
                if self._copy_whole(f"checkpoints/{name}") and name == latest:
                    self._mark(name)
            if not latest:
                self._mark("")
        finally:
            shutil.rmtree(self._links, ignore_errors=True)
        for name in sorted(gone, key=lambda name: not name.endswith(MANIFEST)):
            if name in self._there and not (self._marked and name.startswith(f"checkpoints/{self._marked}/")):
                self._remove(name)
        table = {name: held for name, held in self._there.items() if held is not None}
        if table != self._table:
            self._store.put(json.dumps(table).encode(), TABLE)
            self._table = table

    def forget_failures(self) -> None:
        """Let every file count as progress again, however often its upload has failed so far."""
        self._failures.clear()

    def _look(self) -> None:
        """What an earlier driver has copied."""
        table = read_table(self._store)
        sizes = files_of_run(self._store, table)
        self._there = {name: table[name] if table.get(name, (-1,))[0] == sizes[name] else None for name in sizes}
        for name in (TABLE, LATEST):
            self._there.pop(name, None)
        self._marked = (self._store.read(LATEST) or b"").decode().strip()
        self._table = table

    def _copy_files(self) -> None:
        """Upload everything except checkpoints, starting with the exported model.

        The first version of run.json precedes the model, because it marks the URL as this run's. Later versions follow
        the model, so that a copy never reports a finished run without having its model.
        """
        files = _files(self._run)
        if "run.json" in files and "run.json" not in self._there:
            self._put(self._run / "run.json", "run.json", files["run.json"])
        self._copy_whole("model")
        for name, signature in sorted(files.items(), key=lambda item: item[0] != "run.json"):
            if name == "checkpoints/best" or (name != "lock" and name.partition("/")[0] not in _LAST):
                self._put(self._run / name, name, signature)

    def _copy_whole(self, folder: str) -> bool:
        """Copy a folder whose last file says that it is whole. Returns whether it is there."""
        last = _LAST[folder.partition("/")[0]]
        if all(self._there.get(f"{folder}/{name}") == held for name, held in _files(self._run / folder).items()):
            return f"{folder}/{last}" in self._there
        kept = self._kept(folder)
        wanted = _files(kept)
        if last not in wanted:  # it is being written, or was removed meanwhile
            return False
        if f"{folder}/{last}" in self._there:  # another one of the same name
            if folder == f"checkpoints/{self._marked}":
                others = whole_checkpoints(self._there) - {self._marked}
                self._mark(max((name for name in others if (self._run / "checkpoints" / name).is_dir()), default=""))
            self._remove(f"{folder}/{last}")
        for name in [name for name in self._there if name.startswith(f"{folder}/")]:
            if name.removeprefix(f"{folder}/") not in wanted:
                self._remove(name)
        looked = time.monotonic()
        for name in sorted(wanted, key=lambda name: name == last):
            if not self._put(kept / name, f"{folder}/{name}", wanted[name]):
                return False
            if folder != "model" and time.monotonic() - looked > LOOK_SECONDS:  # a large checkpoint takes long
                self._copy_files()
                looked = time.monotonic()
        return True

    def _kept(self, folder: str) -> Path:
        """Links to the files of a folder; itself where the file system has none, or it was removed meanwhile."""
        links = self._links / folder.partition("/")[0]  # The model may be uploaded in the middle of a checkpoint.
        shutil.rmtree(links, ignore_errors=True)
        try:
            shutil.copytree(self._run / folder, links, copy_function=os.link)
        except (OSError, shutil.Error):
            return self._run / folder
        return links

    def _mark(self, checkpoint: str) -> None:
        """Have `latest` name a checkpoint that is there; none with an empty name."""
        if checkpoint and checkpoint != self._marked:
            self._store.put(f"{checkpoint}\n".encode(), LATEST)
        elif self._marked and not checkpoint:
            self._store.remove(LATEST)
        self._marked = checkpoint

    def _put(self, file: Path, name: str, signature: Signature) -> bool:
        """Copy a file unless it is there as it is. Returns False where the run has removed it."""
        if self._there.get(name) == signature:
            return True
        self._there[name], has_begun = None, False

        def report(num_bytes: int) -> None:
            nonlocal has_begun
            self._failures[name] += not has_begun  # Undone below if the upload succeeds.
            has_begun = True
            if self._failures[name] <= MAX_FAILED_UPLOADS:
                self._on_progress(num_bytes)

        try:
            self._store.put(file, name, report)
        except FileNotFoundError:
            if file.exists():
                raise
            return False
        self._there[name] = signature
        self._failures.pop(name, None)
        self._on_progress(0)  # Some stores report nothing within a file.
        return True

    def _remove(self, name: str) -> None:
        self._store.remove(name)
        self._there.pop(name, None)
        self._on_progress(0)


def _files(folder: Path) -> dict[str, Signature]:
    """Signature of every file below a folder by its name; not of hidden ones, which are being written, and links."""
    found = {}
    for path, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not name.startswith(".")]
        for file in (Path(path, name) for name in names if not name.startswith(".")):
            with suppress(FileNotFoundError):
                status = file.lstat()
                if stat.S_ISREG(status.st_mode):
                    found[file.relative_to(folder).as_posix()] = status.st_size, status.st_mtime_ns
    return found


# ---- A run's copy in a store, from the other side: whose it is, and back into a run directory on an empty disk.

_LOG = logging.getLogger(__name__)


def check_copy_to(config: RunConfig, *, new_run: bool) -> None:
    """Refuse a `run.copy_to` that cannot be reached, or that holds something else than this run.

    Raises:
        ConfigError: it is no URL, a package is missing, or another run or other files are there.
        ResourceError: the store does not answer, or refuses.
    """
    if not config.run.copy_to:
        return
    store, path = Store(config.run.copy_to), config.run_path
    has_run = (path / "run.json").is_file()
    if not new_run and not has_run:
        return
    with _reached(store):
        held = _info_in(store)
        if new_run and held is None:
            if store.sizes():
                raise ConfigError(f"run.copy_to: {store.url} holds other files: choose a URL where nothing is")
            store.put(b"{}", TABLE)  # no such bucket, no right to write
            store.remove(TABLE)
            return
    if held is None:
        return
    if new_run:
        raise ConfigError(
            f"run.copy_to: {store.url} holds run {held['run_id']}: continue it with `quorum train --resume "
            f"{store.url}`, or choose another URL"
        )
    info = read_info(path)
    if held["run_id"] != info.run_id:
        raise ConfigError(f"run.copy_to: {store.url} holds run {held['run_id']}, not {info.run_id}: choose another URL")
    if held["incarnation"] > info.incarnation:
        raise ConfigError(
            f"run.copy_to: the run went on elsewhere: {store.url} is ahead of {path}; remove that directory and "
            f"continue with `quorum train --resume {store.url}`, or choose another URL"
        )


def holds_run(url: str) -> bool:
    """Return whether the store holds a copy of a run. Raises ResourceError if the store cannot be reached."""
    store = Store(url)
    with _reached(store):
        return _info_in(store) is not None


def fetched(url: str, overrides: Sequence[str]) -> tuple[Path, list[str]]:
    """Bring a run from its copy into a directory here, unless it is there already.

    Args:
        url: where the copy is.
        overrides: of the command line. `run.dir` says where to; without it that is runs/NAME, with the URL's last part.

    Returns:
        The run directory, and the overrides with which it goes on being copied to `url`, unless they say otherwise.

    Raises:
        ConfigError, ResourceError: as `check_copy_to`; or another run is in the directory.
        DataError: no run is there.
        StorageError: it could not be written here.
    """
    refuse_secrets({"--resume": url})
    store = Store(url)
    words = [f"run.copy_to={store.url}", *overrides]
    named = [word.partition("=")[2] for word in overrides if word.partition("=")[0].strip() == "run.dir"]
    path = Path(named[-1] if named else f"runs/{PurePosixPath(store.url).name}").expanduser().absolute()
    refuse_run_dir_in_upload(path)
    with _reached(store):
        held = _info_in(store)
    if held is None:
        raise DataError(f"no run at {store.url}: expected run.json there, as run.copy_to={store.url} leaves it")
    if path.exists():
        if not (path / "run.json").is_file() or read_info(path).run_id != held["run_id"]:
            raise is_taken(path)
        _LOG.info(f"{path} holds the run already: nothing is fetched")
        return path, words
    _LOG.warning(f"fetching {store.url} into {path}")  # no display is there yet, which would show less than warnings
    beside = path.with_name(f".{path.name}.fetched.tmp")
    try:
        with storage_errors(path):
            shutil.rmtree(beside, ignore_errors=True)  # of a killed driver
            for folder in SUBDIRECTORIES:
                (beside / folder).mkdir(parents=True)
        with _reached(store):
            _fetch(store, beside)
        with storage_errors(path):
            beside.rename(path)
    finally:
        shutil.rmtree(beside, ignore_errors=True)
    return path, words


def _fetch(store: Store, folder: Path) -> None:
    """Everything of the run but checkpoints that are not whole."""
    table = read_table(store)
    sizes = files_of_run(store, table)
    names = [name for name in sizes if name != TABLE and ".." not in name.split("/")]
    whole = whole_checkpoints(names)
    wanted = [name for name in names if not name.startswith("checkpoints/step-") or name.split("/")[1] in whole]
    store.get({name: folder / name for name in wanted})
    latest = folder / LATEST
    if latest.is_file() and latest.read_text(encoding="utf-8").strip() not in whole:
        raise DataError(f"{store.url}/{LATEST} names a checkpoint that is not whole there")
    for name in wanted:
        if name in table and table[name][0] == sizes[name]:  # what was copied once is not copied again
            os.utime(folder / name, ns=(table[name][1], table[name][1]))


@contextmanager
def _reached(store: Store) -> Iterator[None]:
    """Raises ResourceError where a store does not answer."""
    try:
        yield
    except QuorumError:
        raise
    except Exception as error:  # whatever the store's library raises
        raise ResourceError(
            f"{store.url} cannot be used ({type(error).__name__}: {one_line(error)}): check the URL, the network, and "
            "the credentials in the environment"
        ) from error


def _info_in(store: Store) -> dict[str, Any] | None:
    """Content of the copy's run.json; None without one."""
    text = store.read("run.json")
    if text is None:
        return None
    try:
        info = json.loads(text)
        return {"run_id": str(info["run_id"]), "incarnation": int(info["incarnation"])}
    except (ValueError, TypeError, KeyError) as error:
        raise DataError(f"{store.url}/run.json is not of a run ({one_line(error)})") from error
