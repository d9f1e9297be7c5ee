"""Progress and time left of long work.

Code that does long work counts it in a `Task`, which prints nothing. A `Heartbeat` reports the process's open tasks
from a thread, so that the output continues during blocking calls. That thread never calls Ray.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Self, TypeVar

from .signals import signals_blocked_in_children
from .terminal import print_status

T = TypeVar("T")

QUIET_SECONDS = 10.0
"""The time without output after which a progress line is printed."""
TICK_SECONDS = 1.0

# Both lists are ordered from the outermost to the innermost `with` block.
_tasks: list[Task] = []
_heartbeats: list[Heartbeat] = []


class Task:
    """Counts finished work and estimates the time left. The task is reported while its `with` block runs."""

    def __init__(self, total: int, unit: str) -> None:
        self.total, self.unit = total, unit
        self.done, self.share, self.note = 0, 0.0, ""
        self.current_share = 0.0
        """The fraction of the work that the next inner task covers, or 0 if that is unknown."""
        self.is_upper_bound = False
        """Whether the time left assumes that every unit has its largest possible size."""
        self._began = self._advanced = time.monotonic()

    def __enter__(self) -> Self:
        _tasks.append(self)
        return self

    def __exit__(self, *exception: object) -> None:
        _tasks.remove(self)

    def update(self, done: int, share: float | None = None) -> None:
        """Record that `done` units are finished. If units differ in cost, pass the finished fraction as `share`."""
        share = min(1.0, done / max(1, self.total) if share is None else share)
        if share != self.share:
            self._advanced = time.monotonic()
        self.done, self.share = done, share

    def counting(self, items: Iterable[T]) -> Iterator[T]:
        """Yield `items`, and count each as one finished unit. A total that was estimated too low grows."""
        for item in items:
            yield item
            self.total = max(self.total, self.done + 1)
            self.update(self.done + 1)

    def seconds_left(self) -> float | None:
        """Extrapolate the speed so far to the remaining work. Return None if nothing has been measured."""
        tasks, share, current = open_tasks(), self.share, self.current_share
        inner = tasks[tasks.index(self) + 1] if current and self in tasks[:-1] else None
        if inner is not None and inner.done and (left := inner.seconds_left()) is not None:
            elapsed = time.monotonic() - self._began
            return (elapsed + left) / (share + current) - elapsed
        return (self._advanced - self._began) * (1 - share) / share if share else None

    def describe(self) -> str:
        """Return a text such as "3/12 runs, about 5 min left"."""
        parts = [self._describe_count(), self.note]
        if (left := self.seconds_left()) and not self._is_loose_bound(left):
            parts.append(f"{'up to' if self.is_upper_bound else 'about'} {format_duration(left)} left")
        return ", ".join(filter(None, parts))

    def _describe_count(self) -> str:
        return f"{self.done:,}/{self.total:,} {self.unit}"

    def _is_loose_bound(self, seconds: float) -> bool:
        """Return whether `seconds` is only an upper bound, and the enclosing task expects to end sooner."""
        tasks = open_tasks()
        if not self.is_upper_bound or self not in tasks[1:]:
            return False
        return (tasks[tasks.index(self) - 1].seconds_left() or seconds) < seconds


def track(
    items: Sequence[T],
    unit: str,
    cost: Callable[[T], float] = lambda item: 1.0,
    unfinished_cost: Callable[[T], float] = lambda item: 0.0,
) -> Iterator[T]:
    """Yield `items`, and count them in a task if there are several.

    Args:
        cost: returns an item's relative duration.
        unfinished_cost: returns the part of that cost that remains after the item's turn, for example after a failure.
            The time estimate excludes this part.
    """
    if len(items) < 2:
        yield from items
        return
    costs = [cost(item) for item in items]
    total, finished = sum(costs), 0.0
    with Task(len(items), unit) as task:
        for item, own in zip(items, costs, strict=True):
            task.current_share = own / (total or 1.0)
            yield item
            unfinished = unfinished_cost(item)
            total -= unfinished
            finished += own - unfinished
            task.update(task.done + 1, finished / (total or 1.0))


def open_tasks() -> list[Task]:
    """Return the tasks that are running, starting with the outermost."""
    return list(_tasks)


def describe_tasks() -> list[str]:
    """Describe the tasks that are running, starting with the innermost."""
    return [task.describe() for task in reversed(open_tasks())]


class Heartbeat:
    """Prints a progress line after each `QUIET_SECONDS` of silence. Of nested heartbeats, only the innermost prints."""

    def __init__(self, say: Callable[[str], None] = print_status) -> None:
        self._say = say
        self._began = self._shown_at = time.monotonic()
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="quorum-progress", daemon=True)

    def __enter__(self) -> Self:
        with signals_blocked_in_children():  # A stop signal must wake the main thread.
            self._thread.start()
        if _heartbeats:
            self._shown_at = _heartbeats[-1]._shown_at
        _heartbeats.append(self)
        return self

    def __exit__(self, *exception: object) -> None:
        self._is_over.set()
        for outer in _heartbeats:
            outer._shown_at = self._shown_at
        _heartbeats.remove(self)
        self._thread.join(QUIET_SECONDS)

    def describe(self) -> str:
        """Return the text of a progress line."""
        return "; ".join([f"running for {format_elapsed(time.monotonic() - self._began)}", *describe_tasks()])

    def tick(self) -> None:
        """Print a progress line if one is due."""
        if _heartbeats[-1:] == [self] and time.monotonic() - self._shown_at >= QUIET_SECONDS:
            self._shown_at = time.monotonic()
            self._say(self.describe())

    def _run(self) -> None:
        while not self._is_over.wait(TICK_SECONDS):
            with suppress(OSError, ValueError):  # The disk may be full, or the output closed.
                self.tick()


def format_duration(seconds: float) -> str:
    """Round an estimated duration for display.

    Example:
        >>> [format_duration(seconds) for seconds in (0.2, 95, 600, 7190)]
        ['1 s', '95 s', '10 min', '2 h 0 min']
    """
    if seconds < 180:
        return f"{max(1, round(seconds))} s"
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min"


def format_elapsed(seconds: float) -> str:
    """Format a measured duration as MM:SS or H:MM:SS."""
    minutes, rest = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02d}:{rest:02d}" if hours else f"{minutes:02d}:{rest:02d}"
