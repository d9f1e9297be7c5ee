"""Sends finished completions to a voting worker, which reads their answers while the rest of the group generates.

This only saves time. The vote reads every answer that the worker has not received.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from quorum.errors import first_line
from quorum.types import ActorName, Completion

_LOG = logging.getLogger(__name__)

BATCH_SECONDS = 0.02
"""The time for which texts are collected, because one Ray call costs as much as reading several boxed answers."""
REPLY_SECONDS = 60.0


class ReadAhead:
    """A sampler's connection to one voting worker. It has at most one call open, so a slow worker gets no backlog."""

    def __init__(self, worker: ActorName) -> None:
        self._worker = worker
        self._actor: Any = None
        self._unsent: dict[object, list[tuple[str | None, str]]] = {}
        self._sending: asyncio.Future[None] | None = None

    @contextmanager
    def group(self, extractor: str | None) -> Iterator[Callable[[Completion], None]]:
        """Yield a function that takes a group's completions as they end. Those that are unsent on exit are dropped."""
        group = object()

        def add(completion: Completion) -> None:
            if completion.finish_reason != "stop":
                return
            self._unsent.setdefault(group, []).append((extractor, completion.text))
            if self._sending is None or self._sending.done():
                self._sending = asyncio.ensure_future(self._send_all())

        try:
            yield add
        finally:
            self._unsent.pop(group, None)

    async def _send_all(self) -> None:
        try:
            await asyncio.sleep(BATCH_SECONDS)
            while self._unsent:
                await asyncio.gather(self._send_batch(), asyncio.sleep(BATCH_SECONDS))
        except Exception as error:  # noqa: BLE001 - The driver notices and replaces a failed voting worker.
            _LOG.debug(f"{self._worker.name} did not read answers ahead ({first_line(error)}).")

    async def _send_batch(self) -> None:
        import ray

        texts = [text for of_group in self._unsent.values() for text in of_group]
        self._unsent.clear()
        if self._actor is None:
            self._actor = await asyncio.wait_for(asyncio.to_thread(ray.get_actor, *self._worker), REPLY_SECONDS)
        await asyncio.wait_for(self._actor.read_ahead.remote(texts), REPLY_SECONDS)
