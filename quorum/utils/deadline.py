"""Timeouts for blocking calls and conditions that do not support a timeout themselves."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def run_within(seconds: float, call: Callable[[], T], what: str) -> T:
    """Run a blocking call in a daemon thread and return its result, waiting at most `seconds`.

    After a timeout, the thread keeps running and its result is discarded. `what` names the call in the error message.

    Raises:
        TimeoutError: The call did not return in time.
        Exception: Any exception that the call raised.
    """
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(call())
        except BaseException as error:  # noqa: BLE001 - raised again below, in the caller's thread
            errors.append(error)

    thread = threading.Thread(target=run, name=what, daemon=True)
    thread.start()
    thread.join(seconds)
    if errors:
        raise errors.pop()
    if not results:
        raise TimeoutError(f"{what} took more than {seconds:g} s")
    return results.pop()


def poll(
    is_done: Callable[[], bool],
    seconds: float,
    what: str,
    *,
    every: float = 0.001,
    while_waiting: Callable[[], None] = lambda: None,
) -> None:
    """Wait until `is_done()` returns True, for at most `seconds`.

    Args:
        what: A description of the awaited event, for the error message.
        every: The seconds between checks.
        while_waiting: A function that is called after each failed check. It may raise to abort the wait.

    Raises:
        TimeoutError: The condition did not become true within `seconds`.
    """
    deadline = time.monotonic() + seconds
    while not is_done():
        while_waiting()
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what} took more than {seconds:g} s")
        time.sleep(every)
