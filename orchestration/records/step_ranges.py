"""Parses and formats ranges of steps, such as `10..20`."""

from __future__ import annotations

import re

from quorum.errors import (
    ConfigError,
)

END = 10**9
"""The end of a step range that has no upper limit, such as `10..`. No run reaches this many steps."""
_STEPS = re.compile(r"(\d{1,9})(\.\.(\d{1,9})?)?")


def steps_text(steps: range) -> str:
    """Format a step range as `A..B` or `A..`, the syntax that `parse_steps` accepts."""
    return f"{steps.start}..{'' if steps.stop == END else steps.stop}"


def parse_steps(text: str) -> range:
    """Parse a step range. `A..B` means steps A to B-1, `A..` means step A onward, and `A` means only step A.

    Raises:
        ConfigError: the text is malformed or the range is empty.
    """
    match = _STEPS.fullmatch(text)
    if match is not None:
        first = int(match[1])
        steps = range(first, int(match[3] or END) if match[2] else first + 1)
        if steps:
            return steps
    raise ConfigError(
        f"Invalid steps {text!r}. Give one step (12), a range that excludes its end (10..20 means 10 to 19), or an "
        "open range (10..)."
    )
