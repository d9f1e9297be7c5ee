"""Times a rank's forward, backward and optimizer work, and names that work in PyTorch profiles.

A GPU runs behind the code that launches its kernels. Its times therefore come from CUDA events, which are read once,
after the step.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from quorum.types import RankSpan


class SpanRecorder:
    """Records the spans between `begin` and `take`. At other times, `span` only names its block in profiles."""

    def __init__(self, device: torch.device) -> None:
        self._is_gpu = device.type == "cuda"
        self._origin: Any = None
        self._marks: list[tuple[str, Any, Any]] = []

    def begin(self) -> None:
        """Start recording. The times of all spans count from now."""
        self._marks = []
        self._origin = self._mark()

    @contextmanager
    def span(self, name: str) -> Iterator[None]:
        """Time the work that the block launches. Spans must not be nested."""
        began = None if self._origin is None else self._mark()
        with torch.profiler.record_function(name):
            yield
        if began is not None:
            self._marks.append((name, began, self._mark()))

    def take(self) -> tuple[RankSpan, ...]:
        """Stop recording, wait until the device has finished the last span, and return the spans in order."""
        spans = tuple(RankSpan(name, self._seconds(began), self._seconds(ended)) for name, began, ended in self._marks)
        self._origin = None
        self._marks = []
        return spans

    def _mark(self) -> Any:
        if not self._is_gpu:
            return time.monotonic()
        event = torch.cuda.Event(enable_timing=True)
        event.record()
        return event

    def _seconds(self, mark: Any) -> float:
        if not self._is_gpu:
            return mark - self._origin
        mark.synchronize()
        return self._origin.elapsed_time(mark) / 1000
