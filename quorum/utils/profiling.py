"""Records PyTorch profiles and peak GPU memory in learner ranks and vLLM workers."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any, NamedTuple

_LOG = logging.getLogger(__name__)

PROFILED_PASSES = 16
"""The most forward passes in one profile of a sampler."""
TAIL_SHARE = 0.1
"""The long tail begins when an engine's batch has shrunk to this fraction of its largest size."""


def profile_folder(run_dir: str | Path, step: int) -> Path:
    """Return the folder for the profiles of a step."""
    return Path(run_dir).absolute() / "profile" / f"step-{step:06d}"


class Profile:
    """Records part of a repetitive computation, because a whole step's events could fill the machine's memory.

    All calls must come from the thread that computes.
    """

    def __init__(self, folder: Path, name: str, *, skip: int = 0, limit: int | None = None) -> None:
        """Record `limit` iterations after the first `skip`. Without a limit, record until `finish` is called."""
        self._path = folder / f"{name}.json.gz"
        self._position, self._limit = -skip - 1, limit
        self._profiler: Any = None
        self.advance()

    def advance(self) -> None:
        """Mark the end of an iteration."""
        import torch

        self._position += 1
        if self._position == 0:
            self._profiler = torch.profiler.profile(record_shapes=True)
            self._profiler.start()
        elif self._position == self._limit:
            self.finish()

    def finish(self) -> None:
        """Write what has been recorded in Chrome's trace format. A failure to write only causes a warning."""
        profiler, self._profiler = self._profiler, None
        if profiler is not None:
            profiler.stop()
            try:
                self._path.parent.mkdir(parents=True, exist_ok=True)
                profiler.export_chrome_trace(str(self._path))
            except OSError as error:
                _LOG.warning(f"Cannot write the profile {self._path}: {error}")


class DecodeProfiles:
    """Records an engine's first forward passes, and as many of its long tail, in which few sequences are left."""

    def __init__(self, folder: Path, name: str) -> None:
        self._folder = folder
        self._name = name
        self._profile = Profile(folder, name, skip=1, limit=PROFILED_PASSES)
        self._num_passes = 0
        self._most_sequences = 0
        self._is_in_tail = False

    def begin_pass(self, num_sequences: int) -> None:
        """Mark the start of a forward pass. Sampling follows the pass, so an iteration lasts until the next call."""
        self._profile.advance()
        self._num_passes += 1
        self._most_sequences = max(self._most_sequences, num_sequences)
        is_tail = num_sequences <= max(1.0, TAIL_SHARE * self._most_sequences)
        if is_tail and self._num_passes > PROFILED_PASSES and not self._is_in_tail:
            self._is_in_tail = True
            self._profile = Profile(self._folder, f"{self._name}-tail", limit=PROFILED_PASSES)

    def finish(self) -> None:
        self._profile.finish()


class PeakMemory(NamedTuple):
    """The peak GPU memory of this process's tensors."""

    share: float = 0.0
    """The fraction of the memory that PyTorch can use, which excludes what other processes hold."""
    num_bytes: int = 0


def peak_gpu_memory() -> PeakMemory:
    """Return the peak since PyTorch's statistics were last reset, or zeros if this process uses no GPU."""
    import torch

    if not torch.cuda.is_initialized():
        return PeakMemory()
    peak, usable = torch.cuda.max_memory_allocated(), torch.cuda.mem_get_info()[0] + torch.cuda.memory_reserved()
    return PeakMemory(peak / max(peak, usable), peak)
