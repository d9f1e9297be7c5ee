"""Makes default names for run directories."""

from __future__ import annotations

import secrets
import time


def unique_name(prefix: str) -> str:
    """Return a name such as `sums-20270104-153000-9f3c2a`, which differs even for runs that start together."""
    started = time.strftime("%Y%m%d-%H%M%S")
    return f"{prefix}-{started}-{secrets.token_hex(3)}"
