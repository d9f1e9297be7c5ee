"""Keeps a run's account of time while the run trains."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from quorum.errors import StorageError

from ...monitoring.account import OTHER, START, read_account
from ...records.record_file import write_record
from ...records.run_dir import ACCOUNT_FILE

WRITE_SECONDS = 10.0
"""The least time between two writes during training, so that short steps do not wait for the disk."""


class Accountant:
    """Charges every moment of one `train` call to one part of the account, and adds to the run's earlier time."""

    def __init__(self, run_path: Path, began: float, num_gpus: int) -> None:
        """Begin with the run's start at the monotonic time `began`."""
        self._path = run_path / ACCOUNT_FILE
        self._account = read_account(run_path)
        self._part = START
        self._charged_until = began
        self._written_at = began
        self.num_gpus = num_gpus
        """The number of GPUs that the run holds."""

    @property
    def total_seconds(self) -> float:
        """The run's wall time up to now, including that of its earlier starts."""
        return self._account.total_seconds + time.monotonic() - self._charged_until

    def switch(self, part: str) -> None:
        """Charge the time from now on to `part`."""
        self._charge(time.monotonic())
        self._part = part
        if self._charged_until - self._written_at >= WRITE_SECONDS:
            self.write()

    @contextmanager
    def spending(self, part: str) -> Iterator[None]:
        """Charge the time of the block to `part`."""
        before = self._part
        self.switch(part)
        try:
            yield
        finally:
            self.switch(before)

    def add_step(self, began: float, metrics: Mapping[str, float], num_async_gpus: int) -> None:
        """Charge a finished step that began at the monotonic time `began`. See `Account.add_step`."""
        self._charge(began)
        self._account.add_step(metrics, self.num_gpus, num_async_gpus)
        self._charged_until += metrics["time/step_seconds"]
        self.switch(OTHER)

    def write(self) -> None:
        """Store the account up to now. A failure is ignored, because it must not hide the error that ends a run."""
        self._charge(time.monotonic())
        self._written_at = self._charged_until
        with suppress(StorageError):
            write_record(self._path, self._account)

    def _charge(self, until: float) -> None:
        self._account.add(self._part, until - self._charged_until, self.num_gpus)
        self._charged_until = until
