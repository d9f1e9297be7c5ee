"""Splits parametrized tests: `make test` runs one case of each kind, and `make test-all` runs the others."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import pytest


def others(*cases: Any) -> list[Any]:
    """Mark `parametrize` cases to run only in `make test-all`. A tuple holds one value per parameter."""
    return [pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.slow) for case in cases]


def with_main_path(cases: Collection[str], chosen: str) -> list[Any]:
    """Return the `parametrize` cases of a slow test, of which CI runs `chosen`."""
    assert chosen in cases
    return [pytest.param(case, marks=[pytest.mark.main_path] if case == chosen else []) for case in cases]
