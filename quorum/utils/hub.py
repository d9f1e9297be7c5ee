"""Tests once whether the Hugging Face Hub is reachable, and otherwise makes its client use only the cache.

Without the test, the client would retry every file for about 20 seconds, even a file that a model does not have.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from ..errors import one_line
from .deadline import run_within

_LOG = logging.getLogger(__name__)

HUB_SECONDS = 5.0
"""Timeout for checking that the Hub is reachable."""
OFFLINE = "HF_HUB_OFFLINE"


@dataclass(frozen=True, slots=True)
class _Test:
    problem: str | None
    earlier_variable: str | None
    """The value of HF_HUB_OFFLINE before the test."""


_test: _Test | None = None


def ping_hub() -> None:
    """Check that the Hub is reachable. Any HTTP response counts.

    Raises:
        OSError: offline mode is on, or the Hub did not respond within `HUB_SECONDS`.
    """
    from huggingface_hub import constants, get_session

    if constants.HF_HUB_OFFLINE:
        raise OSError("offline mode")
    try:
        session = get_session()  # It has the proxies and certificates with which the downloads would run.
        run_within(HUB_SECONDS, lambda: session.head(constants.ENDPOINT, timeout=HUB_SECONDS), "the Hub's response")
    except Exception as error:  # The HTTP library's errors have no standard base class.
        raise OSError(one_line(error)) from error


def use_cache_if_offline() -> str | None:
    """Turn on offline mode in this process and its children if the Hub is unreachable. Only the first call tests it.

    Returns:
        A clause that describes the failed test. None if the Hub responds or the user has turned on offline mode.
    """
    global _test
    try:
        from huggingface_hub import constants
    except ImportError:  # The code that loads from the Hub reports the missing package.
        return None
    if _test is None and not constants.HF_HUB_OFFLINE:
        earlier_variable = os.environ.get(OFFLINE)
        problem = None
        try:
            ping_hub()
        except OSError as error:
            problem = f"the Hugging Face Hub is unreachable at {constants.ENDPOINT} ({error})"
            os.environ[OFFLINE] = "1"
            _set_offline_mode(True)
            _LOG.warning(f"Only cached models and data sets are used, because {problem}.")
        _test = _Test(problem, earlier_variable)
    return hub_problem()


def hub_problem() -> str | None:
    """Return the clause that describes this process's failed test of the Hub, or None. The Hub is not contacted."""
    return _test.problem if _test else None


def forget_hub_test() -> None:
    """Undo `use_cache_if_offline`, so that its next call tests the Hub again."""
    global _test
    test, _test = _test, None
    if test is None or test.problem is None:
        return
    _set_offline_mode(False)
    if test.earlier_variable is None:
        os.environ.pop(OFFLINE, None)
    else:
        os.environ[OFFLINE] = test.earlier_variable


@contextmanager
def temporary_offline_mode() -> Iterator[None]:
    """Forget a failed test after the block, because the network may return while the user's script keeps running."""
    try:
        yield
    finally:
        forget_hub_test()


def _set_offline_mode(is_on: bool) -> None:
    """Change the mode in the libraries that have already read the environment variable."""
    for name in ("huggingface_hub.constants", "datasets.config"):
        if module := sys.modules.get(name):
            vars(module)[OFFLINE] = is_on
