"""Carries the log messages of learner ranks and samplers to the driver, which shows each of them once."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

Message = tuple[int, str]
"""A logging level and a text."""
KEPT_MESSAGES = 100
"""The most messages that a worker keeps until the driver fetches them."""
EXAMPLE = "\nFirst occurrence: "
"""Starts the part of a message that may differ between workers without making it a new message."""
LOG_ONLY = {"is_log_only": True}
"""The `extra` of a driver's log message that goes only to `run.log`."""

_RELAYED = logging.getLogger("quorum.workers")


class WorkerLog(logging.Handler):
    """Collects the messages that one of Quorum's packages logs in a worker process."""

    def __init__(self, package: str, on_message: Callable[[], object] = lambda: None) -> None:
        """Start collecting from the logger named `package`. The thread that logs a message calls `on_message`."""
        super().__init__(logging.INFO)
        self._messages: deque[Message] = deque(maxlen=KEPT_MESSAGES)
        self._logger, self._on_message = logging.getLogger(package), on_message
        self._logger.setLevel(logging.INFO)
        self._logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self._messages.append((record.levelno, record.getMessage()))
        self._on_message()

    def take(self) -> list[Message]:
        """Return the messages that were logged since the last call."""
        return [self._messages.popleft() for _ in range(len(self._messages))]

    def stop(self) -> None:
        """Stop collecting. `close` must not do this, because importing vLLM closes every handler in the process."""
        self._logger.removeHandler(self)


def relay(worker: str, messages: Iterable[Message]) -> None:
    """Log the messages of the rank or sampler named `worker` in the driver."""
    for level, text in messages:
        _RELAYED.log(level, "%s: %s", worker, text)


@contextmanager
def relaying_once() -> Iterator[None]:
    """Drop each relayed message whose text any worker has already sent inside the `with` block."""
    seen: set[object] = set()

    def is_new(record: logging.LogRecord) -> bool:
        text = tuple(str(one).partition(EXAMPLE)[0] for one in tuple(record.args or ())[-1:])
        was_seen = text in seen
        seen.add(text)
        return not was_seen

    _RELAYED.addFilter(is_new)
    try:
        yield
    finally:
        _RELAYED.removeFilter(is_new)
