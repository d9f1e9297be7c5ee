"""Tells the user how to create a missing toy model or its prompts."""

from __future__ import annotations

from pathlib import Path

MINIATURES = Path("runs/miniatures")
"""Directory in which the `mini/TASK` presets expect their models and prompts."""
MINIATURE_TASKS = (
    "count",
    "gaps",
    "maximum",
    "nines",
    "pairs",
    "part",
    "reverse",
    "sort",
    "sums",
    "turn",
    "twice",
    "walk",
)


def how_to_make(path: Path) -> str | None:
    """Return a hint that tells the user how to create `path`, a missing toy model or prompt file.

    Return None if `path` is outside the toy models' directory, `runs/miniatures`.
    """
    if MINIATURES not in path.parents:
        return None
    task = path.relative_to(MINIATURES).parts[0]
    if task in MINIATURE_TASKS and path.stem in ("base", "train", "test"):
        return f"create it with `python -m quorum.data.prepare.miniatures {task} {MINIATURES / task}`"
    return "run the commands at the top of the preset or experiment file to create it"
