"""Writes the generated prompts of the presets `short/*` and `tasks/*` when a command first needs them."""

from __future__ import annotations

import tempfile
from pathlib import Path

from quorum.utils.storage import storage_errors

from .tables import write_tables
from .tasks import write_tasks

_WRITERS = {Path("runs/tables"): write_tables, Path("runs/tasks"): write_tasks}


def write_if_generated(path: Path) -> None:
    """Write the missing file `path` and the files beside it, if they belong to a preset. Existing files are kept."""
    for root, write in _WRITERS.items():
        if root not in path.parents:
            continue
        with storage_errors(path):
            root.parent.mkdir(exist_ok=True)
            with tempfile.TemporaryDirectory(dir=root if root.is_dir() else root.parent, prefix=".") as temporary:
                write(Path(temporary))
                if (generated := temporary / path.relative_to(root)).is_file():
                    path.parent.mkdir(parents=True, exist_ok=True)
                    for file in generated.parent.iterdir():
                        if file.is_file() and not path.with_name(file.name).exists():
                            file.rename(path.with_name(file.name))
