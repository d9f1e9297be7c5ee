"""Imports the reasoning-gym package and lists its tasks, even if the compiled dependency pycosat is missing."""

from __future__ import annotations

import importlib
import sys
import types
from typing import Any


def load_tasks() -> dict[str, tuple[type[Any], type[Any]]]:
    """Import reasoning-gym, which takes about 2 s, and return its task registry.

    reasoning-gym always imports pycosat, although only one task uses it. If pycosat is missing, an empty stub module
    replaces it for the rest of the process.

    Returns:
        A mapping from task name to (data set class, configuration class).

    Raises:
        ImportError: reasoning-gym or another of its dependencies is not installed.
    """
    if not has_pycosat():
        sys.modules.setdefault("pycosat", types.ModuleType("pycosat"))
    importlib.import_module("reasoning_gym")
    from reasoning_gym.factory import DATASETS

    return dict(DATASETS)


def has_pycosat() -> bool:
    """Return whether the real pycosat is installed, as opposed to the empty stub module."""
    try:
        return hasattr(importlib.import_module("pycosat"), "itersolve")
    except ImportError:
        return False
