"""Copy a live run directory to a remote store, and restore it from there.

Files are uploaded in an order that leaves a consistent, resumable state in the store at every moment.
"""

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
from quorum.utils.ray_job import refuse_run_dir_in_upload
from quorum.utils.storage import storage_errors

from .run_dir import FETCH_FOLDER, SUBDIRECTORIES, already_exists_error, is_vacant, read_info
from .selection_record import FILE_NAME as SELECTION_FILE

# ---- Access to an object store or any other file system that fsspec supports

_PACKAGES = {"s3": "s3fs", "s3a": "s3fs", "gs": "gcsfs", "gcs": "gcsfs", "abfs": "adlfs", "az": "adlfs"}


# A file:// store is written in chunks of this size, so that progress is visible within a file.
_CHUNK_BYTES = 8 << 20
OnProgress = Callable[[int], None]
"""Called when an upload advances, with the number of bytes sent since the previous call."""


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
        try:
            from fsspec.core import url_to_fs

            options = {"auto_mkdir": True} if self._is_local else {}
            self._files, root = url_to_fs(self.url, use_listings_cache=False, **options)
        except ImportError as error:
            package = "fsspec" if error.name == "fsspec" else _PACKAGES.get(protocol)
            why = f"{package} is not installed. Run `pip install {package}`." if package else str(error)
            raise ConfigError(f"Cannot open {url}: {why}") from error
        except ValueError as error:
            raise ConfigError(f"Cannot open {url}: {error}. Use a URL like s3://BUCKET/PREFIX.") from error
        self._root = str(root).rstrip("/")

    def sizes(self) -> dict[str, int]:
        """Return the size in bytes of every file, by name."""
        found: Mapping[str, Mapping[str, Any]] = self._files.find(self._root, detail=True)
        start = len(self._root) + 1
        return {path[start:]: int(facts["size"]) for path, facts in found.items() if path[start:]}

    def read(self, name: str) -> bytes | None:
        """Return the content of a small file, or None if it does not exist."""
        try:
            return bytes(self._files.cat_file(f"{self._root}/{name}"))
        except FileNotFoundError:
            return None

    def put(self, source: Path | bytes, name: str, on_progress: OnProgress = lambda num_bytes: None) -> None:
        """Upload a local file or a small byte string atomically. Progress is reported only for files."""
        path = PurePosixPath(self._root, name)
        # Object stores publish an object atomically. A file system needs a temporary file and a rename.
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
        """Download each named file to its local path, several at a time. Missing folders are created."""
        for file in files.values():
            file.parent.mkdir(parents=True, exist_ok=True)
        if files:
            self._files.get([f"{self._root}/{name}" for name in files], [str(file) for file in files.values()])

    def remove(self, name: str) -> None:
        """Remove a file if it exists."""
        with suppress(FileNotFoundError):
            self._files.rm_file(f"{self._root}/{name}")
        if self._is_local:  # An empty folder would be mistaken for a checkpoint.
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


# ---- Uploading a live run

Signature = tuple[int, int]
"""A local file's size and modification time in nanoseconds. A file is uploaded again when its signature changes."""
TABLE = "copied.json"
"""The name of the index file in remote storage. It lists each uploaded file's size and modification time."""
LATEST = "checkpoints/latest"
LOOK_SECONDS = 5.0
"""While a checkpoint is being uploaded, the seconds between two checks for new metrics or other files to upload.

Scanning the directory of a long run is slow, so it is not done after every uploaded file.
"""
MAX_FAILED_UPLOADS = 3
"""The number of failed uploads of one file after which its retries no longer count as upload progress.

A finished run waits for its uploads as long as they make progress. Without this limit, a file that always fails near
its end would keep the run waiting forever.
"""
# Maps checkpoint and model folders to the file that is uploaded last, whose presence shows that they are complete.
_MARKER_FILES = {"checkpoints": MANIFEST, "model": "config.json"}
_FOLDERS = ("groups/", "routes/", "audit/", "checkpoints/", "model/", "tensorboard/", "trace/")


def read_table(store: Store) -> dict[str, Signature]:
    """Return the size and modification time of each uploaded file, as recorded in the store's `copied.json`.

    The result is empty if that file is missing or damaged.
    """
    try:
        values = json.loads(store.read(TABLE) or b"{}")
        return {name: (int(size), int(changed)) for name, (size, changed) in values.items()}
    except (ValueError, TypeError, AttributeError):
        return {}


def files_of_run(store: Store, table: Mapping[str, Signature]) -> dict[str, int]:
    """Return the size in bytes of each of this run's files in the store, by name.

    `table` is the store's index of uploaded files, from `read_table`.

    If another run was copied to a subfolder of the same URL, that run's files are left out.
    """
    found = store.sizes()
    return {name: found[name] for name in found if name in table or "/" not in name or name.startswith(_FOLDERS)}


def whole_checkpoints(names: Iterable[str]) -> set[str]:
    """Return the names of the complete checkpoints, given the names of a run's files."""
    return {name.split("/")[1] for name in names if PurePosixPath(name).match(f"checkpoints/*/{MANIFEST}")}


class RemoteCopy:
    """Copies a run directory to a remote store while other processes write to the directory.

    Each call of `copy` does the following, in order:

    - It uploads the exported model and the run's records.
    - It uploads the newest checkpoint, and then the file `latest`, which names that checkpoint.
    - It uploads any older checkpoints.
    - It deletes from the store the files that the run has deleted locally.
    """

    def __init__(self, run: Path, store: Store, on_progress: OnProgress = lambda num_bytes: None) -> None:
        self._run, self._store, self._on_progress = run, store, on_progress
        # Number of uploads of each file that sent some bytes and then failed.
        self._failures = Counter[str]()
        # Maps each file in the store to the size and modification time of the local file when it was uploaded. The
        # value is None if they are unknown.
        self._remote: dict[str, Signature | None] = {}
        # The checkpoint that the store's `latest` pointer names.
        self._remote_latest = ""
        # The content of the store's `copied.json`, which lists the uploaded files, or None until it is read.
        self._table: dict[str, Signature] | None = None
        # Holds hard links to the files being uploaded, in case the run deletes the originals meanwhile.
        self._links_dir = run / "checkpoints" / ".copying"

    def copy(self) -> None:
        """Bring the remote copy up to date once. After an error, the next call continues where this one stopped."""
        if self._table is None:
            self._list_store()
        # List deleted files first, so that this round is sure to upload whatever replaced them.
        gone = [name for name in self._remote if not (self._run / name).exists()]
        pointer = self._run / LATEST
        latest = pointer.read_text(encoding="utf-8").strip() if pointer.exists() else ""
        try:
            self._copy_files()
            whole = sorted(
                (path.parent.name for path in self._run.glob(f"checkpoints/step-*/{MANIFEST}")), reverse=True
            )
            for name in sorted(whole, key=lambda name: name != latest):
                if self._copy_folder(f"checkpoints/{name}") and name == latest:
                    self._set_latest(name)
            if not latest:
                self._set_latest("")
        finally:
            shutil.rmtree(self._links_dir, ignore_errors=True)
        for name in sorted(gone, key=lambda name: not name.endswith(MANIFEST)):
            if name in self._remote and not (
                self._remote_latest and name.startswith(f"checkpoints/{self._remote_latest}/")
            ):
                self._remove(name)
        table = {name: held for name, held in self._remote.items() if held is not None}
        if table != self._table:
            self._store.put(json.dumps(table).encode(), TABLE)
            self._table = table

    def forget_failures(self) -> None:
        """Reset each file's count of failed uploads, so that retries of any file count as upload progress."""
        self._failures.clear()

    def _list_store(self) -> None:
        """Find out which files are already in remote storage, for example from before the run was resumed."""
        table = read_table(self._store)
        sizes = files_of_run(self._store, table)
        self._remote = {name: table[name] if table.get(name, (-1,))[0] == sizes[name] else None for name in sizes}
        for name in (TABLE, LATEST):
            self._remote.pop(name, None)
        self._remote_latest = (self._store.read(LATEST) or b"").decode().strip()
        self._table = table

    def _copy_files(self) -> None:
        """Upload everything except checkpoints.

        The first upload of run.json precedes all other files, because it marks the URL as belonging to this run. The
        exported model is next. Later versions of run.json follow the model, so that the copy never describes the run as
        finished before it contains the model.
        """
        files = _files(self._run)
        if "run.json" in files and "run.json" not in self._remote:
            self._put(self._run / "run.json", "run.json", files["run.json"])
        self._copy_folder("model")
        for name, signature in sorted(
            files.items(), key=lambda item: (item[0] != SELECTION_FILE, item[0] != "run.json")
        ):
            if name == "checkpoints/best" or (name != "lock" and name.partition("/")[0] not in _MARKER_FILES):
                self._put(self._run / name, name, signature)

    def _copy_folder(self, folder: str) -> bool:
        """Upload a checkpoint or the model, and return whether the store's copy is complete.

        The file that marks the folder as complete is uploaded last.
        """
        last = _MARKER_FILES[folder.partition("/")[0]]
        if all(self._remote.get(f"{folder}/{name}") == held for name, held in _files(self._run / folder).items()):
            return f"{folder}/{last}" in self._remote
        kept = self._link_files(folder)
        wanted = _files(kept)
        if last not in wanted:  # The folder is still being written, or was just deleted.
            return False
        if f"{folder}/{last}" in self._remote:  # The store has an older folder with the same name.
            if folder == f"checkpoints/{self._remote_latest}":
                others = whole_checkpoints(self._remote) - {self._remote_latest}
                self._set_latest(
                    max((name for name in others if (self._run / "checkpoints" / name).is_dir()), default="")
                )
            self._remove(f"{folder}/{last}")
        for name in [name for name in self._remote if name.startswith(f"{folder}/")]:
            if name.removeprefix(f"{folder}/") not in wanted:
                self._remove(name)
        looked = time.monotonic()
        for name in sorted(wanted, key=lambda name: name == last):
            if not self._put(kept / name, f"{folder}/{name}", wanted[name]):
                return False
            if folder != "model" and time.monotonic() - looked > LOOK_SECONDS:
                self._copy_files()
                looked = time.monotonic()
        return True

    def _link_files(self, folder: str) -> Path:
        """Hard-link a folder's files and return the folder of links. Return the original folder if linking fails."""
        links = self._links_dir / folder.partition("/")[0]  # The model may be uploaded in the middle of a checkpoint.
        shutil.rmtree(links, ignore_errors=True)
        try:
            shutil.copytree(self._run / folder, links, copy_function=os.link)
        except (OSError, shutil.Error):
            return self._run / folder
        return links

    def _set_latest(self, checkpoint: str) -> None:
        """Write an uploaded checkpoint's name to the remote file `checkpoints/latest`. An empty name deletes it."""
        if checkpoint and checkpoint != self._remote_latest:
            self._store.put(f"{checkpoint}\n".encode(), LATEST)
        elif self._remote_latest and not checkpoint:
            self._store.remove(LATEST)
        self._remote_latest = checkpoint

    def _put(self, file: Path, name: str, signature: Signature) -> bool:
        """Upload `file` as `name`, unless it is unchanged since its last upload. Return False if it no longer exists.

        `signature` is the file's current size and modification time.
        """
        if self._remote.get(name) == signature:
            return True
        self._remote[name], has_begun = None, False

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
        self._remote[name] = signature
        self._failures.pop(name, None)
        self._on_progress(0)  # Some stores report nothing within a file.
        return True

    def _remove(self, name: str) -> None:
        self._store.remove(name)
        self._remote.pop(name, None)
        self._on_progress(0)


def _files(folder: Path) -> dict[str, Signature]:
    """Return (size, modification time) for every file under a folder, by relative path.

    Symbolic links and hidden files, which are temporary, are skipped.
    """
    found = {}
    for path, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not name.startswith(".")]
        for file in (Path(path, name) for name in names if not name.startswith(".")):
            with suppress(FileNotFoundError):
                status = file.lstat()
                if stat.S_ISREG(status.st_mode):
                    found[file.relative_to(folder).as_posix()] = status.st_size, status.st_mtime_ns
    return found


# ---- Checking who owns a remote copy, and restoring it

_LOG = logging.getLogger(__name__)


def check_copy_to(config: RunConfig, *, new_run: bool) -> None:
    """Check that `run.copy_to` is reachable and contains nothing but this run.

    Raises:
        ConfigError: The URL is invalid, a package is missing, or the store has another run or other files.
        ResourceError: The store is unreachable or denies access.
    """
    if not config.run.copy_to:
        return
    store, path = Store(config.run.copy_to), config.run_path
    has_run = (path / "run.json").is_file()
    if not new_run and not has_run:
        return
    with _store_errors(store):
        held = _read_remote_info(store)
        if new_run and held is None:
            if store.sizes():
                raise ConfigError(f"run.copy_to: {store.url} already contains other files. Choose an unused URL.")
            store.put(b"{}", TABLE)  # Fails now if the bucket is missing or read-only.
            store.remove(TABLE)
            return
    if held is None:
        return
    if new_run:
        raise ConfigError(
            f"run.copy_to: {store.url} already holds run {held['run_id']}. Continue it with `quorum train --resume "
            f"{store.url}`, or choose another URL."
        )
    info = read_info(path)
    if held["run_id"] != info.run_id:
        raise ConfigError(
            f"run.copy_to: {store.url} holds run {held['run_id']}, but this is run {info.run_id}. Choose another URL."
        )
    if held["incarnation"] > info.incarnation:
        raise ConfigError(
            f"run.copy_to: the run was resumed elsewhere, so {store.url} is newer than {path}. Remove the local "
            f"directory and run `quorum train --resume {store.url}`, or choose another URL."
        )


def holds_run(url: str) -> bool:
    """Return whether the store holds a copy of a run. Raises ResourceError if the store cannot be reached."""
    store = Store(url)
    with _store_errors(store):
        return _read_remote_info(store) is not None


def fetch_run(url: str, overrides: Sequence[str]) -> tuple[Path, list[str]]:
    """Restore a run from its remote copy into a local directory, unless that directory already contains the run.

    Args:
        url: The URL of the copy.
        overrides: The command line's overrides. A `run.dir` override chooses the local directory. Without one, the run
            at s3://bucket/my-run is restored to runs/my-run.

    Returns:
        The run directory and the overrides to resume with. `run.copy_to=URL` is inserted as the first override, so that
            the resumed run keeps copying to the same URL by default.

    Raises:
        ConfigError: The URL is invalid, or its fsspec package is missing. It is also raised if the local directory
            holds something other than this run, or lies inside a Ray job's temporary working directory.
        ResourceError: The store is unreachable or denies access.
        DataError: The store has no usable run at this URL.
        StorageError: The local directory cannot be written.
    """
    refuse_secrets({"--resume": url})
    store = Store(url)
    words = [f"run.copy_to={store.url}", *overrides]
    named = [word.partition("=")[2] for word in overrides if word.partition("=")[0].strip() == "run.dir"]
    path = Path(named[-1] if named else f"runs/{PurePosixPath(store.url).name}").expanduser().absolute()
    refuse_run_dir_in_upload(path)
    held = _require_remote_info(store)
    if not is_vacant(path):
        if not (path / "run.json").is_file() or read_info(path).run_id != held["run_id"]:
            raise already_exists_error(path)
        _LOG.info(f"{path} already contains the run, so nothing is fetched.")
        return path, words
    _LOG.warning(f"Fetching {store.url} into {path}.")  # Only warnings are visible before the display starts.
    is_in_place = path.exists()  # An empty directory may be a mount point, which no rename can replace.
    beside = path / FETCH_FOLDER if is_in_place else path.with_name(f".{path.name}{FETCH_FOLDER}")
    try:
        with storage_errors(path):
            shutil.rmtree(beside, ignore_errors=True)  # A killed driver may have left it behind.
            for folder in SUBDIRECTORIES:
                (beside / folder).mkdir(parents=True)
        with _store_errors(store):
            _fetch(store, beside)
        with storage_errors(path):
            if is_in_place:
                for entry in sorted(beside.iterdir(), key=lambda entry: entry.name == "run.json"):  # That goes last.
                    entry.rename(path / entry.name)
            else:
                beside.rename(path)
    finally:
        shutil.rmtree(beside, ignore_errors=True)
    return path, words


def fetch_records(url: str, folder: Path) -> Path:
    """Download a run's remote copy, without its checkpoints and model, to a new directory in `folder` and return that.

    The result can be read but not resumed. The errors are those of `fetch_run`.
    """
    refuse_secrets({"RUN": url})
    store = Store(url)
    _require_remote_info(store)
    path = folder / (PurePosixPath(store.url).name.strip(".") or "run")
    with _store_errors(store):
        names = [name for name in files_of_run(store, read_table(store)) if ".." not in name.split("/")]
        store.get({name: path / name for name in names if not name.startswith(("/", "checkpoints/", "model/"))})
    return path


def _require_remote_info(store: Store) -> dict[str, Any]:
    with _store_errors(store):
        held = _read_remote_info(store)
    if held is None:
        raise DataError(
            f"There is no run at {store.url}: run.json is missing. Give the URL that the run had as run.copy_to."
        )
    return held


def _fetch(store: Store, folder: Path) -> None:
    """Download all of the run's files into `folder`, except incomplete checkpoints."""
    table = read_table(store)
    sizes = files_of_run(store, table)
    names = [name for name in sizes if name != TABLE and ".." not in name.split("/")]
    whole = whole_checkpoints(names)
    wanted = [name for name in names if not name.startswith("checkpoints/step-") or name.split("/")[1] in whole]
    store.get({name: folder / name for name in wanted})
    latest = folder / LATEST
    if latest.is_file() and latest.read_text(encoding="utf-8").strip() not in whole:
        raise DataError(
            f"{store.url}/{LATEST} names an incomplete checkpoint. Upload that checkpoint again, or edit {LATEST} "
            "to name a complete checkpoint."
        )
    for name in wanted:
        if name in table and table[name][0] == sizes[name]:  # Restore the signature to avoid a second upload.
            os.utime(folder / name, ns=(table[name][1], table[name][1]))


@contextmanager
def _store_errors(store: Store) -> Iterator[None]:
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


def _read_remote_info(store: Store) -> dict[str, Any] | None:
    """Return the run ID and restart count from the remote copy's run.json, or None if that file does not exist."""
    text = store.read("run.json")
    if text is None:
        return None
    try:
        info = json.loads(text)
        return {"run_id": str(info["run_id"]), "incarnation": int(info["incarnation"])}
    except (ValueError, TypeError, KeyError) as error:
        raise DataError(
            f"{store.url}/run.json does not describe a Quorum run ({one_line(error)}). Check the URL."
        ) from error
