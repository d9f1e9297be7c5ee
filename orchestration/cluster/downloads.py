"""Downloads Hugging Face Hub models once to each node that needs them, before the actors on that node start.

A download has no time limit as long as data keeps arriving. It does not count toward the actors' start timeout.
The actors then load the model's folder in their node's cache, and never contact the Hub.
"""

from __future__ import annotations

import logging
import math
import shutil
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.errors import DataError, ResourceError, one_line, translate
from quorum.host.scratch import is_writable
from quorum.learner.algorithms import ALGORITHMS
from quorum.learner.batching import needs_reference
from quorum.rollout.engines.vllm_options import draft_model
from quorum.utils.hub import WEIGHT_NAMES, cached_folder, listed_weights, ping_hub
from quorum.utils.storage import nearest_folder

from .cluster import Cluster
from .resources import Teacher

_LOG = logging.getLogger(__name__)

STALLED_SECONDS = 300.0
"""Downloads fail if no node receives any data for this many seconds. Until then, the Hub client keeps retrying."""
POLL_SECONDS = 1.0
PROGRESS_LOG_SECONDS = 20.0
"""Minimum interval between two progress messages."""
RATE_LIMIT_SECONDS = 20.0
"""The pause before a node repeats a request that the Hub's rate limit has refused."""
MAX_SMALL_FILE_BYTES = 256 << 20
"""The size limit for files other than weights. It is several times the size of the largest tokenizers."""
_WEIGHT_SUFFIXES = (".safetensors", ".bin", ".pt", ".pth", ".gguf", ".h5", ".msgpack", ".onnx", ".tflite")
_FOLDERS = ("", "additional_chat_templates")
"""The folders of a model's repository from which the loaders read."""
_DENIED = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
GB = 1e9
Model = tuple[str, str | None]
"""A model's name on the Hub and its revision."""


def hub_models(config: RunConfig, teacher: Teacher | None) -> dict[str, list[Model]]:
    """Return the Hugging Face Hub models that each kind of actor loads, as in {"sampler": [(name, revision)]}.

    Models in local directories are omitted.
    """
    section, own = config.learner, (config.model.path, config.model.revision)
    others = [section.kl.reference] if needs_reference(section.kl) else []
    others += [section.critic.model or ""] if ALGORITHMS[section.algorithm.name].target.needs_critic else []
    learner = [own, *((name, None) for name in others if name not in ("base", "average", ""))]
    sampler = [own] if config.rollout.uses_vllm else []
    taught = [] if teacher is None else [own if teacher.model == own[0] else (teacher.model, None)]
    if sampler and (draft := draft_model(config.rollout.engine.options)):
        sampler, taught = [*sampler, draft], [*taught, draft] if taught else []
    pair = list(dict.fromkeys(learner + sampler))
    kinds = {"rank": learner, "pair": pair, "sampler": sampler, "teacher": taught if sampler else []}
    return {kind: [model for model in models if not Path(model[0]).is_dir()] for kind, models in kinds.items()}


def fetch_models(wanted: Mapping[str, Sequence[Model]], cluster: Cluster) -> None:
    """Download Hub models to the nodes that will load them, and wait until all downloads are complete.

    `wanted` maps each kind of actor, such as "sampler", to its models. Every node that is reserved for that kind of
    actor receives them.

    Raises:
        ResourceError: a node's disk is too small.
        DataError: a download failed, or no data arrived for `STALLED_SECONDS`.
    """
    jobs = {
        (node, model)
        for kind, models in wanted.items()
        for node in cluster.count_groups_by_node(kind)
        for model in models
    }
    Downloads.start(jobs - cluster.downloaded).finish()
    cluster.downloaded |= jobs


class Downloads:
    """Tracks downloads that run as Ray tasks, and logs the progress of the slowest one."""

    def __init__(self, streams: dict[Any, str]) -> None:
        """Start tracking downloads that are already running.

        `streams` has one entry per download. The key is the Ray generator that yields the download's progress, and the
        value is the model's name.
        """
        self._streams, self._count = streams, len(streams)
        self._progress: dict[Any, tuple[int, int]] = {}
        self._began = self._progressed_at = time.monotonic()
        self._logged_at = -math.inf

    @classmethod
    def start(cls, jobs: Iterable[tuple[str, Model]]) -> Downloads:
        """Start one download for each (node ID, model) pair."""
        import ray
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        task, streams = ray.remote(num_cpus=0, max_retries=0)(fetch), {}
        for node_id, model in sorted(jobs, key=str):
            strategy = NodeAffinitySchedulingStrategy(node_id, soft=False)
            streams[task.options(scheduling_strategy=strategy).remote(*model)] = model[0]
        return cls(streams)

    def finish(self) -> None:
        """Wait until all downloads are complete.

        If a download fails, the others are cancelled and ResourceError or DataError is raised.
        """
        try:
            while not self.poll(POLL_SECONDS):
                pass
        finally:
            self.cancel()

    def poll(self, seconds: float = 0.0) -> bool:
        """Read the downloads' progress reports, and return whether all downloads are complete.

        The call waits at most `seconds` for the first report.

        Raises:
            ResourceError: a node's disk is too small.
            DataError: a download failed, or no bytes arrived for `STALLED_SECONDS`.
        """
        import ray

        while self._streams and (ready := ray.wait(list(self._streams), timeout=seconds)[0]):
            self._read(ready[0])
            self._progressed_at, seconds = time.monotonic(), 0.0
            self._log_progress()
        if self._streams and time.monotonic() - self._progressed_at > STALLED_SECONDS:
            names = ", ".join(sorted(set(self._streams.values())))
            raise DataError(
                f"The download of {names} received no data for {STALLED_SECONDS:g} s. "
                "Try again, or use the directory of a downloaded model."
            )
        return not self._streams

    def cancel(self) -> None:
        """Cancel the downloads that are still running."""
        import ray

        while self._streams:
            ray.cancel(self._streams.popitem()[0], force=True)

    def _read(self, stream: Any) -> None:
        import ray

        try:
            self._progress[stream] = ray.get(next(stream), timeout=STALLED_SECONDS)
        except StopIteration:
            self._streams.pop(stream)
            self._progress.pop(stream, None)
        except ray.exceptions.RayError as error:
            raise translate(error, f"the download of {self._streams[stream]}", DataError) from error

    def _log_progress(self) -> None:
        now, progress = time.monotonic(), self._progress
        if progress and now - self._logged_at > PROGRESS_LOG_SECONDS:
            self._logged_at = now
            slowest = min(progress, key=lambda stream: progress[stream][0] / progress[stream][1])
            done, size = progress[slowest]
            where = f", the slowest of {self._count} downloads" if self._count > 1 else ""
            _LOG.info(f"downloading {self._streams[slowest]}: {done / GB:.2f} of {size / GB:.2f} GB{where}")
        if not self._streams and self._logged_at > self._began:
            _LOG.info(f"The model download finished in {now - self._began:.0f} s.")


def fetch(name: str, revision: str | None) -> Iterator[tuple[int, int]]:
    """Download a model's missing files to this machine's Hub cache. A cached model needs no working Hub.

    Yields:
        (bytes downloaded, total bytes) of the weights, whenever more data has arrived.

    Raises:
        ResourceError: the cache is read-only, or its disk is too small.
        DataError: the model is not cached, and the Hub client failed.
    """
    from huggingface_hub import constants
    from huggingface_hub.file_download import repo_folder_name

    blobs = Path(constants.HF_HUB_CACHE, repo_folder_name(repo_id=name, repo_type="model"), "blobs")
    is_cached = cached_folder(name, revision) is not None
    if not is_writable(blobs):
        if is_cached:
            return
        raise ResourceError(
            f"The weights of {name} are missing from {blobs.parent.resolve()}, which is read-only. Run `hf download "
            f"{name}` where that cache is writable, or set HF_HOME to a writable folder."
        )
    _remove_partial_files(blobs)
    try:
        if is_cached:
            ping_hub(name)  # Unlike the client, this does not wait for a failing Hub.
        sizes = _list_files(name, revision, 0.0 if is_cached else STALLED_SECONDS - 2 * RATE_LIMIT_SECONDS)
        # The weights come last, so that a folder with all weights is complete.
        folder = _fetch_small_files(name, revision, sizes)
        yield from _fetch_weights(name, folder.name, _choose_weights(folder, sizes), blobs)
        _remove_partial_files(blobs)
    except ResourceError:
        raise
    except Exception as error:  # The HTTP library's errors have no standard base class.
        if cached_folder(name, revision) is None:
            raise DataError(
                f"{name} is not in the cache {constants.HF_HUB_CACHE}, and its download failed: {one_line(error)} "
                f"{_advice(name, error)}"
            ) from error


def _advice(name: str, error: Exception) -> str:
    from huggingface_hub.errors import HfHubHTTPError

    usual = f"Try again, run `hf download {name}` for that cache, or use the directory of a downloaded model."
    if isinstance(error, HfHubHTTPError) and error.response.status_code in _DENIED:
        return (
            "If the model is gated or private, request access on its page, and set HF_TOKEN to a token that has it. "
            f"On a cluster, set HF_TOKEN on every node before `ray start`. {usual}"
        )
    return usual


def _remove_partial_files(blobs: Path) -> None:
    """Delete the remains of killed downloads, which the Hub client never continues. A running download stays."""
    for file in blobs.glob("*.incomplete"):
        is_replaced = (blobs / file.name.partition(".")[0]).exists()
        with suppress(OSError):  # The file may belong to another user, or may just have been renamed.
            if is_replaced or time.time() - file.stat().st_mtime > STALLED_SECONDS:
                file.unlink()


def _list_files(name: str, revision: str | None, seconds: float) -> dict[str, int]:
    """Return the size in bytes of each of a model's files. Wait up to `seconds` for the Hub's rate limit to reset."""
    from huggingface_hub import RepoFile, list_repo_tree
    from huggingface_hub.errors import HfHubHTTPError

    deadline = time.monotonic() + seconds
    while True:
        try:
            entries = list_repo_tree(name, revision=revision, recursive=True)
            return {entry.path: entry.size for entry in entries if isinstance(entry, RepoFile)}
        except HfHubHTTPError as error:
            if error.response.status_code != HTTPStatus.TOO_MANY_REQUESTS or time.monotonic() >= deadline:
                raise
        time.sleep(RATE_LIMIT_SECONDS)


def _fetch_small_files(name: str, revision: str | None, sizes: Mapping[str, int]) -> Path:
    """Download a model's configuration, tokenizer, code and license, and return the model's folder."""
    from huggingface_hub import snapshot_download

    nearby = [file for file in sizes if file.rpartition("/")[0] in _FOLDERS]
    small = [file for file in nearby if sizes[file] <= MAX_SMALL_FILE_BYTES and not file.endswith(_WEIGHT_SUFFIXES)]
    return Path(snapshot_download(name, revision=revision, allow_patterns=small))


def _choose_weights(folder: Path, files: Collection[str]) -> list[str]:
    """Return the weight files that the loaders read. A repository may hold further copies, as those of Mistral do."""
    for name in WEIGHT_NAMES:
        weights = listed_weights(folder, name)
        if all(file in files for file in weights):
            return weights
    return [file for file in files if "/" not in file and file.endswith(".safetensors")]


def _fetch_weights(name: str, commit: str, weights: list[str], blobs: Path) -> Iterator[tuple[int, int]]:
    """Download the files `weights`, and yield the progress, which is measured in the cache's folder `blobs`."""
    from huggingface_hub import constants, snapshot_download

    files = snapshot_download(name, revision=commit, allow_patterns=weights, dry_run=True)
    size = sum(file.file_size or 0 for file in files if file.will_download)
    free = shutil.disk_usage(nearest_folder(blobs)).free
    if free < size:
        raise ResourceError(
            f"The model {name} needs {size / GB:.1f} GB, but {constants.HF_HUB_CACHE} has only {free / GB:.1f} GB "
            "free. Free some space, as with `hf cache prune`, or set HF_HOME to a folder on a larger disk."
        )
    before = reported = _size_of(blobs)
    executor = ThreadPoolExecutor(1)
    try:
        download = executor.submit(snapshot_download, name, revision=commit, allow_patterns=weights)
        while not wait([download], timeout=POLL_SECONDS).done:
            if size and (now := _size_of(blobs)) != reported:
                reported = now
                yield now - before, size
        download.result(timeout=0)
    finally:
        executor.shutdown(wait=False)


def _size_of(folder: Path) -> int:
    """Return the disk space that a folder's files occupy.

    File lengths are not used, because a partly downloaded file may already have its full length.
    """
    size = 0
    for file in folder.glob("*"):
        with suppress(OSError):  # A finished download may just have been renamed.
            size += file.stat().st_blocks * 512
    return size
