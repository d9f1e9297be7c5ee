"""Downloads Hugging Face Hub models once to each node that needs them, before the actors on that node start.

A download has no time limit as long as data keeps arriving. It does not count toward the actors' start timeout.
"""

from __future__ import annotations

import logging
import math
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.errors import DataError, ResourceError, translate
from quorum.learner.algorithms import ALGORITHMS
from quorum.learner.batching import needs_reference
from quorum.scratch import is_writable
from quorum.utils.hub import ping_hub
from quorum.utils.storage import nearest_folder

from .cluster import Cluster
from .resources import Teacher

_LOG = logging.getLogger(__name__)

STALLED_SECONDS = 300.0
"""Downloads fail if no node receives any data for this many seconds. Until then, the Hub client keeps retrying."""
POLL_SECONDS = 1.0
PROGRESS_LOG_SECONDS = 20.0
"""Minimum interval between two progress messages."""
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
    kinds = {"rank": learner, "pair": learner, "sampler": sampler, "teacher": taught if sampler else []}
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
    downloads = Downloads.start(jobs - cluster.downloaded)
    downloads.finish()
    if downloads.is_hub_unreachable and not cluster.is_hub_unreachable and not cluster.is_local:
        _LOG.info("A node cannot reach the Hugging Face Hub, so the actors load its cached models.")
    cluster.is_hub_unreachable |= downloads.is_hub_unreachable
    cluster.downloaded |= jobs


class Downloads:
    """Tracks downloads that run as Ray tasks, and logs the progress of the slowest one."""

    def __init__(self, streams: dict[Any, str]) -> None:
        """Start tracking downloads that are already running.

        `streams` has one entry per download. The key is the Ray generator that yields the download's progress, and the
        value is the model's name.
        """
        self._streams, self._count = streams, len(streams)
        self.is_hub_unreachable = False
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
            progress = ray.get(next(stream), timeout=STALLED_SECONDS)
            if progress is None:
                self.is_hub_unreachable = True
            else:
                self._progress[stream] = progress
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


def fetch(name: str, revision: str | None) -> Iterator[tuple[int, int] | None]:
    """Download a model's missing weight files to this machine's Hub cache.

    An unreachable Hub is not an error here, because the cache may already be complete.

    Yields:
        (bytes downloaded, total bytes), whenever more data has arrived. None if the Hub is unreachable.

    Raises:
        ResourceError: the cache is read-only, or its disk is too small.
        OSError: the Hub client failed.
    """
    from huggingface_hub import constants, snapshot_download
    from huggingface_hub.file_download import repo_folder_name

    try:
        ping_hub()
    except OSError:
        yield None
        return
    found: list[Any] = []
    with suppress(OSError):
        found = snapshot_download(name, revision=revision, allow_patterns=["*.safetensors", "*.bin"], dry_run=True)
    files = [file for file in found if "/" not in file.filename]
    files = [file for file in files if file.filename.endswith(".safetensors")] or files
    size = sum(file.file_size or 0 for file in files if file.will_download)
    if not size:
        return
    folder = Path(constants.HF_HUB_CACHE, repo_folder_name(repo_id=name, repo_type="model"), "blobs")
    if not is_writable(folder):
        raise ResourceError(
            f"The weights of {name} are missing from {folder.parent.resolve()}, which is read-only. Run `hf download "
            f"{name}` where that cache is writable, or set HF_HOME to a writable folder."
        )
    free = shutil.disk_usage(nearest_folder(folder)).free
    if free < size:
        raise ResourceError(
            f"The model {name} needs {size / GB:.1f} GB, but {constants.HF_HUB_CACHE} has only {free / GB:.1f} GB "
            "free. Free some space, or set HF_HOME to a folder on a larger disk."
        )
    before = reported = _size_of(folder)
    names = [file.filename for file in files]
    executor = ThreadPoolExecutor(1)
    try:
        download = executor.submit(snapshot_download, name, revision=revision, allow_patterns=names)
        while not wait([download], timeout=POLL_SECONDS).done:
            if (now := _size_of(folder)) != reported:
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
