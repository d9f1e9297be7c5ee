"""Lists, copies and deletes the folders in a run's `models/`, which hold its evaluated models and its last one."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path

from quorum.utils.storage import cleaning_up, remove_directory, storage_errors

FOLDER = "models"


def model_path(run: Path, step: int) -> Path:
    """Return the folder of the model after `step` steps. It exists only once it is complete."""
    return run / FOLDER / f"step-{step:06d}"


def model_steps(run: Path) -> list[int]:
    """Return the steps of the run's model folders, in ascending order."""
    numbers = (path.name.removeprefix("step-") for path in (run / FOLDER).glob("step-??????*"))
    return sorted(int(number) for number in numbers if number.isdecimal())


def link_model(source: Path, target: Path) -> None:
    """Copy a model's folder within its run. The two share their weight files, if the file system allows that."""
    shutil.copytree(source, target, copy_function=_link_weights)


def _link_weights(source: str, target: str) -> None:
    if source.endswith(".safetensors"):
        try:
            return os.link(source, target)
        except OSError:  # The target is on another disk, or the file system has no hard links.
            pass
    shutil.copyfile(source, target)


def discard_models(run: Path, first_step: int) -> None:
    """Delete the unfinished folders and the models from `first_step` on, whose steps the run is about to repeat."""
    repeated = [model_path(run, step) for step in model_steps(run) if step >= first_step]
    with storage_errors(run / FOLDER):
        for path in repeated:
            remove_directory(path)
    for leftover in (run / FOLDER).glob(".step-*.tmp*"):
        shutil.rmtree(leftover, ignore_errors=True)


def prune_models(
    run: Path, max_bytes: float, find_best: Callable[[Iterable[int]], int | None], num_checkpoints: int = 0
) -> None:
    """Delete the oldest models until the rest fit in `max_bytes`. The newest and the best one always remain.

    `find_best` returns the best of some steps, or None if none has a score. Models also yield the disk to the next
    model and to the run's checkpoints, of which it holds up to `num_checkpoints` at a time.
    """
    sizes = {step: _num_bytes(model_path(run, step)) for step in model_steps(run)}
    needed = max(sizes.values(), default=0) + _coming_checkpoint_bytes(run, num_checkpoints)
    excess = max(sum(sizes.values()) - max_bytes, needed - shutil.disk_usage(run).free)
    if excess <= 0:
        return
    kept = {max(sizes), find_best(sizes)}
    for step in sorted(sizes.keys() - kept):
        if excess > 0:
            with cleaning_up(model_path(run, step)):
                remove_directory(model_path(run, step))
            excess -= sizes[step]


def _coming_checkpoint_bytes(run: Path, num_checkpoints: int) -> int:
    sizes = list(map(_num_bytes, run.glob("checkpoints/step-*")))
    return max(sizes, default=0) * max(1, num_checkpoints - len(sizes))


def _num_bytes(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())
