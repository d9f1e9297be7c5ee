"""A queue that collects the results of Ray calls and runs a callback for each result, all in one thread."""

from __future__ import annotations

import queue
import time
from collections.abc import Callable
from typing import Any

Then = Callable[[Any, BaseException | None], None]
"""A callback that receives a call's (value, error). The error is None on success, and the value is None on failure."""

# Parameters for processing the results of Ray calls in batches, which saves thread switches. Batching starts when more
# than _BATCHING_THRESHOLD calls are pending. After the first result arrives, the polling thread sleeps for
# _BATCHING_SECONDS so that more can arrive. Handling each result separately would cost about 10% more.
_BATCHING_THRESHOLD, _BATCHING_SECONDS = 256, 0.005


class Inbox:
    """A queue of Ray call results. Ray's thread adds them, and their callbacks run in the thread that polls the queue.

    Unlike with `ray.wait`, the cost per result does not grow with the number of pending calls.
    """

    def __init__(self) -> None:
        # A `SimpleQueue` would wait forever if its timeout expired while a signal handler runs.
        self._answers: queue.Queue[tuple[Then, Any]] = queue.Queue()
        self._num_pending = 0

    def expect(self, ref: Any, then: Then) -> None:
        """Register a callback for the result of the Ray object reference `ref`.

        After the result has arrived, `process_replies` calls `then(value, error)`.
        """
        self._num_pending += 1
        ref.future().add_done_callback(lambda future: self._answers.put((then, future)))

    def process_replies(self, seconds: float) -> None:
        """Run the callbacks of all results that have arrived, waiting up to `seconds` for the first one."""
        try:
            then, future = self._answers.get(timeout=seconds) if seconds > 0 else self._answers.get_nowait()
            if seconds > 0 and self._num_pending > _BATCHING_THRESHOLD:
                time.sleep(_BATCHING_SECONDS)
            while True:
                self._num_pending -= 1
                error = future.exception(timeout=0)
                then(None if error is not None else future.result(timeout=0), error)
                then, future = self._answers.get_nowait()
        except queue.Empty:
            return
