"""Records short sequences of GPU kernels as CUDA graphs, which then repeat them without their Python code.

vLLM's graphs cover only the model. The kernels before and after it take the host longer to launch than a small model
takes to run. They read tensors of the current batch, so they are recorded again for each decision of the scheduler.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import torch

T = TypeVar("T")


class Recorder:
    """Records functions whose tensors share one memory pool. Their replays must not overlap."""

    def __init__(self, num_bytes: int) -> None:
        """Reserve `num_bytes` in one piece, because a pool that grew with each larger batch would keep every size."""
        self._stream = torch.cuda.Stream()
        self._pool = torch.cuda.graph_pool_handle()
        # The pool lives only as long as a graph uses it.
        self._owner = self.record(lambda: torch.zeros(num_bytes, dtype=torch.uint8, device="cuda").numel())

    def record(self, function: Callable[[], T]) -> Callable[[], T]:
        """Run the Python code of `function` once, and return a function that runs its kernels.

        Each call of the result overwrites the tensors that it returns.
        """
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.stream(self._stream):  # `torch.cuda.graph` would wait for the GPU and empty the allocator.
            graph.capture_begin(pool=self._pool, capture_error_mode="thread_local")
            try:
                result = function()
            finally:
                graph.capture_end()

        def replay() -> T:
            graph.replay()
            return result

        return replay
