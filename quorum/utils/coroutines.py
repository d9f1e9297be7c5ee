"""Runs coroutines from synchronous code, whether or not the caller already has an event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any, TypeVar

from ..errors import VotingError

S = TypeVar("S")
T = TypeVar("T")


STOP_SECONDS = 5.0
"""How long `run_in_thread` waits for its coroutine to finish after cancelling it."""


def run_in_thread(work: Coroutine[Any, Any, T], patience: float, progress: Callable[[], int] = lambda: 0) -> T:
    """Run a coroutine on a new event loop in a daemon thread, and return its result.

    The coroutine is cancelled if the caller is interrupted.

    Args:
        work: The coroutine to run.
        patience: The interval between progress checks, in seconds.
        progress: Returns a counter that increases while the work advances.

    Raises:
        VotingError: The `progress` counter did not change between two checks. A hang is detected within `2 * patience`
            seconds.
    """
    loop, answer = asyncio.new_event_loop(), Future[T]()
    task = loop.create_task(work)

    def run() -> None:
        try:
            answer.set_result(loop.run_until_complete(task))
        except BaseException as error:  # noqa: BLE001  (re-raised in the calling thread)
            answer.set_exception(error)
        finally:
            loop.close()

    threading.Thread(target=run, name="voting", daemon=True).start()
    try:
        seen = progress()
        while not wait([answer], timeout=patience).done:
            if progress() == seen:
                raise VotingError(
                    f"Voting made no progress in {patience:g} s because code on its event loop is blocking. If you "
                    "use a custom vote rule, check that it returns."
                )
            seen = progress()
    finally:
        if not answer.done():
            with suppress(RuntimeError):  # The loop may have just finished and closed.
                loop.call_soon_threadsafe(task.cancel)
            wait([answer], timeout=STOP_SECONDS)
    return answer.result(timeout=0)


async def map_concurrently(items: Sequence[S], work: Callable[[S], Coroutine[Any, Any, T]], at_once: int) -> list[T]:
    """Run `work` on every item, at most `at_once` at a time, and return the results in order.

    Items start in order. The first error cancels the remaining work and is raised.
    """
    turns = asyncio.Semaphore(at_once)

    async def one(item: S) -> T:
        async with turns:
            return await work(item)

    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(one(item)) for item in items]
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [await task for task in tasks]
