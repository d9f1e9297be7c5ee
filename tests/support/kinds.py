"""Splits parametrized tests: `make test` runs one case of each kind, and `make test-all` runs the others."""

from __future__ import annotations

from typing import Any

import pytest


def others(*cases: Any) -> list[Any]:
    """Mark `parametrize` cases to run only in `make test-all`. A tuple holds one value per parameter."""
    return [pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.all) for case in cases]
