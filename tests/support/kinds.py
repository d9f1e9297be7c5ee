"""Splits parametrized tests, so that `make test` runs one case of each kind."""

from __future__ import annotations

from typing import Any

import pytest


def others(*cases: Any) -> list[Any]:
    """Mark `parametrize` cases as slow. A tuple holds one value per parameter."""
    return [pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.slow) for case in cases]
