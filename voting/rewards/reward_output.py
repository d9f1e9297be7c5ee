"""Carries what reward functions print from their subprocesses, through the voting workers, to the driver's log."""

from __future__ import annotations

import logging
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from quorum.types import Tally

_LOG = logging.getLogger(__name__)
MAX_BYTES = 4000
"""The most output that is kept when one function scores one group."""


@contextmanager
def captured_output() -> Iterator[Callable[[], str]]:
    """Send a worker process's standard output and error to a new file, and yield a function that reads its start.

    The streams are not restored, because a worker has no other use for them.
    """

    def flush() -> None:
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, AttributeError):  # The function may have closed or removed the stream.
                stream.flush()

    def read() -> str:
        flush()
        text = os.pread(file.fileno(), MAX_BYTES, 0).decode(errors="replace").strip()
        lost = os.fstat(file.fileno()).st_size - MAX_BYTES
        return f"{text} ... ({lost:,} more bytes)" if lost > 0 else text

    flush()  # The buffers can still hold what the function's module printed when it was imported.
    with tempfile.TemporaryFile() as file:
        for descriptor in (1, 2):
            os.dup2(file.fileno(), descriptor)
        yield read


class TallyWithOutput(NamedTuple):
    """The reply of a voting worker whose reward functions have printed something."""

    tally: Tally
    output: list[str]


def attach_output(tally: Tally, output: list[str]) -> Tally | TallyWithOutput:
    """Move the texts in `output`, if there are any, into a voting worker's reply."""
    taken, output[:] = list(output), []
    return TallyWithOutput(tally, taken) if taken else tally


def log_output(reply: Any) -> Any:
    """Log the output that is attached to a voting worker's reply, and return the reply without it."""
    if not isinstance(reply, TallyWithOutput):
        return reply
    for text in reply.output:
        _LOG.info(text)
    return reply.tally
