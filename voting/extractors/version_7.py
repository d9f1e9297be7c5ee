"""Tells extractors that they read for a stored run up to version 7 (see `configs/legacy.py`)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_IS_ACTIVE: ContextVar[bool] = ContextVar("extracts_as_version_7")


@contextmanager
def activated() -> Iterator[None]:
    """Turn off the later rules in every extractor that runs in this context.

    Example:
        >>> activated()(is_active)(), is_active()
        (True, False)
    """
    token = _IS_ACTIVE.set(True)
    try:
        yield
    finally:
        _IS_ACTIVE.reset(token)


def is_active() -> bool:
    """Return whether the running extractor must follow the old rules."""
    return _IS_ACTIVE.get(False)
