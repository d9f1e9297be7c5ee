"""Checks how a function's running time grows with its input, independently of the machine's speed."""

import time
import timeit
from collections.abc import Callable

_GROWTH = 16
"""The long text has this many times the characters of the short one."""
_MAX_SLOWDOWN = 3 * _GROWTH
"""The long text takes 16 times as long with a linear function, and 256 times as long with a quadratic one."""
_NOISE_SECONDS = 0.05
_ATTEMPTS = 3


def takes_linear_time(function: Callable[[str], object], piece: str, length: int, opening: str = "") -> bool:
    """Return whether the CPU time of `function` grows linearly, up to `length` characters of repeated `piece`."""

    def seconds(num_characters: int) -> float:
        text = opening + piece * (num_characters // len(piece))
        return timeit.timeit(lambda: function(text), timer=time.process_time, number=1)

    function(opening + piece)  # The first call may import modules and compile patterns.
    # Each attempt uses new texts, because the function may cache its results.
    lengths = [length - attempt * _GROWTH * len(piece) for attempt in range(_ATTEMPTS)]
    return any(seconds(long) < _MAX_SLOWDOWN * seconds(long // _GROWTH) + _NOISE_SECONDS for long in lengths)
