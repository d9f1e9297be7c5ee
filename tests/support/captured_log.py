"""Captures the driver's log messages in tests."""

from __future__ import annotations

import logging


class CapturedLog(list[str]):
    """Collects the messages that are logged after it is created."""

    def __init__(self) -> None:
        super().__init__()
        handler = logging.Handler(logging.INFO)
        handler.emit = lambda record: self.append(record.getMessage())  # type: ignore[method-assign]
        logger = logging.getLogger("quorum")
        logger.setLevel(logging.INFO)
        logger.addHandler(handler)

    def take(self) -> list[str]:
        """Return the messages logged since the previous call."""
        taken = list(self)
        self.clear()
        return taken
