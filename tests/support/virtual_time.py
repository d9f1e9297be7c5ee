"""An event loop with a virtual clock that advances only by sleeping, so that timed tests are instant and exact."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from typing import Any
from unittest import mock


class _Skipping(selectors.DefaultSelector):
    now = 0.0

    def select(self, timeout: float | None = None) -> Any:
        ready = super().select(0)
        if not ready and timeout:
            self.now += timeout
        return ready


def run(make: Callable[[], Coroutine[Any, Any, Any]]) -> tuple[Any, float]:
    """Run a coroutine under the virtual clock, which `time.monotonic` also reads. Return (result, virtual seconds)."""
    selector = _Skipping()
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now  # type: ignore[method-assign]
    try:
        with mock.patch("time.monotonic", loop.time):
            return loop.run_until_complete(make()), selector.now
    finally:
        loop.close()
