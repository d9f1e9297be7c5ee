"""Applies a Python function to batches of work on several cores, in forked processes."""

from __future__ import annotations

import ctypes
import gc
import multiprocessing
import os
import signal
import sys
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from typing import Any, TypeVar

from ..errors import ResourceError

Item = TypeVar("Item")
Result = TypeVar("Result")

MAX_PROCESSES = 16
"""One process reads the items and collects the results, and it cannot keep more workers busy."""
ITEM_SECONDS = 600
"""The timeout for one item."""
_ITEMS_PER_PROCESS = 2
_PR_SET_PDEATHSIG = 1
_function: Callable[[Any], Any]


def count_usable_processes() -> int:
    """Return how many workers this process should fork. The value 1 means that it does the work itself."""
    if sys.platform != "linux" or multiprocessing.current_process().daemon:
        return 1
    num_cores = len(os.sched_getaffinity(0))
    return min(num_cores, MAX_PROCESSES)


def forked_map(function: Callable[[Item], Result], items: Iterable[Item], num_processes: int) -> Iterator[Result]:
    """Yield `function(item)` for each item, in order. Only a few items per worker are read ahead.

    The workers inherit `function`, so only the items and results must be picklable. They never import the user's main
    script again, and they end with this process.

    Raises:
        ResourceError: A worker was killed, or exceeded `ITEM_SECONDS`.
        Exception: Whatever `function` raised.
    """
    if num_processes <= 1:
        yield from map(function, items)
        return
    context = multiprocessing.get_context("fork")
    executor = ProcessPoolExecutor(num_processes, context, _start_worker, (function, os.getpid()))
    pending: deque[Future[Result]] = deque()
    try:
        for item in items:
            with warnings.catch_warnings():  # Python warns about forking beside threads, such as the progress line's.
                warnings.filterwarnings("ignore", ".*multi-threaded", DeprecationWarning)
                pending.append(executor.submit(_apply, item))
            if len(pending) > _ITEMS_PER_PROCESS * num_processes:
                yield pending.popleft().result(2 * ITEM_SECONDS)
        for future in pending:
            yield future.result(2 * ITEM_SECONDS)
    except (BrokenProcessPool, TimeoutError) as error:
        raise ResourceError(
            f"One of {num_processes} worker processes was killed, or needed more than {ITEM_SECONDS} s for a batch. "
            "Free memory, or start the command on fewer cores with `taskset`."
        ) from error
    finally:
        executor.shutdown(cancel_futures=True)


def _start_worker(function: Callable[[Any], Any], parent: int) -> None:
    global _function
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # The parent ended before prctl took effect.
        os._exit(1)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C.
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGALRM):
        signal.signal(number, signal.SIG_DFL)
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # The parent's threads do not exist here.
    gc.freeze()  # Scanning the parent's objects would copy the pages that both processes share.
    _function = function


def _apply(item: Any) -> Any:
    signal.alarm(ITEM_SECONDS)
    try:
        return _function(item)
    finally:
        signal.alarm(0)
