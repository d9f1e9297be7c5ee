"""Decides how many completions an engine's KV cache can carry to their end.

vLLM starts a completion as soon as its prompt fits. When the completions then outgrow the cache, it preempts some and
later computes their tokens again. This module forecasts the cache's use from the lengths of recent completions, so that
a completion can wait instead. A wrong forecast costs only time.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Hashable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

NUM_LENGTHS = 512
"""The number of finished completions per role from which lengths are estimated."""
FIRST_GUESS = 80
"""The length in tokens that is assumed until completions have ended or grown longer.

The length limit would be a poor guess. A generous limit would delay work that fits the cache.
"""
GROWTH = 1.25
"""Completions that have outlasted all finished ones are assumed to reach this multiple of the longest running one."""
FILL = 0.95
"""The fraction of the cache that the forecast may fill. The rest absorbs random deviations."""
TOLERANCE = 1.1
"""All completions start if their forecast is at most this multiple of the cache.

They may well fit, and a few late starters would add many passes to the end of the batch.
"""
_HORIZONS = np.linspace(0, 1, 24) ** 2
"""The times for which the use is forecast, as fractions of the longest expected length."""


class Demand(NamedTuple):
    """An unfinished completion. All lengths are in tokens."""

    role: str
    """The completion's purpose, such as training or evaluation. Lengths are estimated separately for each role."""
    generated: int
    limit: int
    shared_blocks: Sequence[Hashable]
    """The hashes of the prompt's blocks that completions can share. Each hash also covers all earlier blocks."""
    unshared: int
    """The length of the rest of the prompt, plus the tokens that the scheduler reserves beyond the generated ones."""


class LayerGroup(NamedTuple):
    """Layers that allocate cache blocks together."""

    block_size: int
    window: float = math.inf
    """The most tokens of one sequence that these layers keep."""

    def count_blocks(self, tokens: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return the blocks that sequences of these lengths hold. A block is freed once it has left the window."""
        return np.ceil(tokens / self.block_size) - np.floor(np.maximum(0, tokens - self.window) / self.block_size)


class Admission:
    """Learns the lengths of completions, and forecasts how many can run without a preemption."""

    def __init__(self, num_blocks: int, layers: Sequence[LayerGroup], tokens_per_hash: int) -> None:
        self._num_blocks, self._layers = num_blocks, layers
        self._blocks_per_hash = sum(tokens_per_hash / one.block_size for one in layers if one.window == math.inf)
        self._finished: dict[str, list[tuple[float, int]]] = defaultdict(list)

    def record(self, role: str, arrival_time: float, length: int) -> None:
        """Record a finished completion. The last to arrive are kept, because the last to finish are unusually long."""
        finished = self._finished[role]
        heapq.heappush(finished, (arrival_time, length))
        if len(finished) > NUM_LENGTHS:
            heapq.heappop(finished)

    def count_fitting(self, demands: Sequence[Demand], *, is_all: bool) -> int:
        """Return how many of the first `demands` can run together, which is at least 1.

        `demands` lists the running completions and then the waiting ones. `is_all` says that no others are waiting.
        """
        lengths, alive = self._forecast_lengths(demands)
        tokens = lengths + np.array([one.unshared for one in demands])[:, None]
        blocks = alive * sum(one.count_blocks(tokens) for one in self._layers)
        blocks += self._blocks_per_hash * _shared_blocks(demands, alive)
        peaks = blocks.cumsum(axis=0).max(axis=1)
        if is_all and peaks[-1] <= TOLERANCE * self._num_blocks:
            return len(demands)
        return max(1, int((peaks <= FILL * self._num_blocks).sum()))

    def _forecast_lengths(self, demands: Sequence[Demand]) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
        """Return each completion's future lengths and its chances of reaching them, as [completions, horizons]."""
        roles = np.array([one.role for one in demands])
        generated, limits = np.array([one.generated for one in demands]), np.array([one.limit for one in demands])
        curves = {
            role: _survival([length for _, length in self._finished[role]], generated[roles == role])
            for role in {one.role for one in demands}
        }
        longest = min(limits.max(), max(map(np.count_nonzero, curves.values())))
        lengths = generated[:, None] + (_HORIZONS * (longest - 1)).astype(np.int64)
        alive = np.zeros(lengths.shape)
        for role, curve in curves.items():
            rows = roles == role
            alive[rows] = curve.take(lengths[rows], mode="clip") / curve[generated[rows], None]
        return lengths, alive * (lengths < limits[:, None])


def _survival(finished: Sequence[int], unfinished: NDArray[np.int64]) -> NDArray[np.float64]:
    """Estimate for each n the probability that a completion exceeds n tokens. The last entry is 0.

    This is the Kaplan-Meier estimate, which takes the lengths of `unfinished` completions as lower bounds.
    """
    size = max(FIRST_GUESS, int(GROWTH * unfinished.max()), *finished) + 1
    ended = np.bincount(np.array(finished, dtype=np.int64), minlength=size)
    reached = (ended + np.bincount(unfinished, minlength=size))[::-1].cumsum()[::-1]
    return np.append(np.cumprod(1 - ended / np.maximum(1, reached)), 0.0)


def _shared_blocks(demands: Sequence[Demand], alive: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the expected number of shared prompt blocks, as [completions, horizons].

    A block counts for the first completion that uses it, for as long as any completion of that prompt runs.
    """
    first_users: dict[Hashable, int] = {}
    owners, counts = list(range(len(demands))), np.zeros(len(demands))
    for index, demand in enumerate(demands):
        if blocks := demand.shared_blocks:
            if blocks[-1] not in first_users:
                new = {block: index for block in blocks if block not in first_users}
                first_users |= new
                counts[index] = len(new)
            owners[index] = first_users[blocks[-1]]
    all_ended = np.ones_like(alive)
    np.multiply.at(all_ended, owners, 1 - alive)
    return counts[:, None] * (1 - all_ended)
