"""A file through which a sampler and its vLLM workers signal each other during a weight transfer.

A worker receives all buckets inside one call, and answers no other call meanwhile. So the worker touches this file
after each bucket to report progress, and the sampler or another worker deletes it to cancel the transfer.
"""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from typing import NamedTuple


class ProgressFile(NamedTuple):
    """The progress file of one weight update. All processes that use it are on one node."""

    path: str

    @classmethod
    def create(cls, folder: str | None) -> ProgressFile:
        """Create an empty file in `folder`, or in the default temporary directory if it is None."""
        descriptor, path = tempfile.mkstemp(prefix="quorum-transfer-", dir=folder)
        os.close(descriptor)
        return cls(path)

    def report(self) -> None:
        """Record that a bucket has arrived. A cancelled transfer stays cancelled."""
        with suppress(FileNotFoundError):
            os.utime(self.path)

    def read(self) -> int | None:
        """Return a number that changes with each report, or None after the transfer was cancelled."""
        try:
            return os.stat(self.path).st_mtime_ns
        except FileNotFoundError:
            return None

    def cancel(self) -> None:
        """Delete the file, which makes workers that wait for NCCL abort."""
        with suppress(FileNotFoundError):
            os.unlink(self.path)

    def is_cancelled(self) -> bool:
        """Return whether any process has cancelled the transfer."""
        return self.read() is None
