"""Generates rows from a task of the `reasoning-gym` package, given the task's name, options and seed."""

from __future__ import annotations

from typing import Any

from quorum.configs.schema import DataSource
from quorum.errors import DataError, nearest, one_line
from quorum.reasoning_gym_tasks import has_pycosat, load_tasks

PREFIX = "reasoning_gym:"
NEEDS_PYCOSAT = ("zebra_puzzles",)
"""Tasks that cannot be generated without the compiled package pycosat."""


def generate_rows(source: DataSource) -> list[dict[str, Any]]:
    """Generate `source.size` problems of a reasoning-gym task. The same settings always give the same problems.

    Returns:
        Entries in index order, with the keys `question`, `answer` and `metadata`. The metadata of some tasks reveals
            the answer, so it must not leave the `data` package.

    Raises:
        DataError: reasoning-gym is not installed, the task is unknown or cannot run on this machine, an option is
            invalid, or `size` is missing.
    """
    name = source.path.removeprefix(PREFIX)
    if source.size is None:
        raise DataError(f"{source.path}: a generated task needs `size`, the number of prompts to generate")
    if reserved := sorted({"seed", "size"} & source.task_options.keys()):
        raise DataError(
            f"{source.path}: set {' and '.join(reserved)} on the data source itself, not inside task_options"
        )
    try:
        tasks = load_tasks()
    except ImportError as exc:
        raise DataError(
            f"{source.path}: the package reasoning-gym cannot be imported ({one_line(exc)}). "
            "Install it with `quorum install`."
        ) from exc
    if name not in tasks:
        near = nearest(name, tasks, 0.4)
        hint = f"; did you mean {PREFIX}{near}?" if near else ""
        raise DataError(f"{source.path}: reasoning-gym has no task {name!r} among its {len(tasks)} tasks{hint}")
    if name in NEEDS_PYCOSAT and not has_pycosat():
        raise DataError(
            f"{source.path}: {name} needs the compiled package pycosat, which is not installed; "
            "install it (it needs a C compiler) or choose another task"
        )
    known = sorted(tasks[name][1].__dataclass_fields__.keys() - {"seed", "size"})
    if unknown := [option for option in source.task_options if option not in known]:
        near = nearest(unknown[0], known, 0.4)
        hint = f"did you mean {near!r}? " if near else ""
        raise DataError(f"{source.path}: unknown task option {unknown[0]!r}; {hint}valid options: {', '.join(known)}")
    from reasoning_gym import create_dataset

    try:
        dataset = create_dataset(name, seed=source.seed, size=source.size, **source.task_options)
        return [dataset[index] for index in range(source.size)]
    except (AssertionError, TypeError, ValueError, KeyError, IndexError, AttributeError, ZeroDivisionError) as exc:
        raise DataError(f"{source.path}: reasoning-gym rejected the task options: {one_line(exc)}") from exc
