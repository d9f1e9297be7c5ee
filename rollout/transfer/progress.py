"""A file through which a sampler and its vLLM workers signal each other during a weight transfer.

A file is needed because a worker receives all weights inside one call, and answers no other call meanwhile. To report
progress, the worker touches the file after each bucket of weights. To cancel the transfer, the sampler or another
worker deletes the file.
"""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from typing import NamedTuple


class ProgressFile(NamedTuple):
    """A temporary file that workers touch to report the progress of one weight update, and delete to cancel the update.

    All processes that use the file are on one node.
    """

    path: str

    @classmethod
    def create(cls, folder: str | None) -> ProgressFile:
        """Create an empty file in `folder`, or in the default temporary directory if it is None."""
        descriptor, path = tempfile.mkstemp(prefix="quorum-transfer-", dir=folder)
        os.close(descriptor)
        return cls(path)

    def report(self) -> None:
        """Touch the file to signal that more weights have arrived. Do nothing if the file has been deleted."""
        with suppress(FileNotFoundError):
            os.utime(self.path)

    def read(self) -> int | None:
        """Return a number that changes whenever more weights arrive, or None if the transfer was cancelled."""
        try:
            return os.stat(self.path).st_mtime_ns
        except FileNotFoundError:
            return None

    def cancel(self) -> None:
        """Cancel the weight transfer by deleting the file. Workers that are waiting for NCCL notice this and abort."""
        with suppress(FileNotFoundError):
            os.unlink(self.path)

    def is_cancelled(self) -> bool:
        """Return whether any process has cancelled the transfer."""
        return self.read() is None
