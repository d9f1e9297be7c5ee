"""Makes a folder look read-only, even to root, whom permission bits do not restrict."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest


def make_read_only(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `os.access` deny writing to `folder` and everything in it."""
    usual = os.access

    def access(path: str | Path, mode: int, **options: Any) -> bool:
        is_denied = mode & os.W_OK and Path(path).resolve().is_relative_to(folder)
        return not is_denied and usual(path, mode, **options)

    monkeypatch.setattr(os, "access", access)
