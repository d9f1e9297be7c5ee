"""Generates rows from a task of the `reasoning-gym` package, given the task's name, options and seed."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorum.configs.schema import DataSource
from quorum.errors import DataError, nearest, one_line
from quorum.migration import has_wrong_family_answers
from quorum.utils.reasoning_gym_tasks import has_pycosat, load_tasks

PREFIX = "reasoning_gym:"
NEEDS_PYCOSAT = ("zebra_puzzles",)
"""Tasks that cannot be generated without the compiled package pycosat."""
FAMILY_TASK = "family_relationships"
NUM_WRONG = "num_wrong_answers"
"""The key under which the manifest of a prepared set of `FAMILY_TASK` counts the omitted problems."""
_COUPLE = re.compile(r" ?([^.]+) is married to ([^.]+)\.(?: They have (?:a child|children) called ([^.]+)\.)?")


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


def has_wrong_answer(entry: Mapping[str, Any], task: str, options: Mapping[str, Any]) -> bool:
    """Return whether a generated problem's answer contradicts its story.

    reasoning-gym 0.1.25 calls a child-in-law a parent-in-law, and gives a niece or nephew the other person's gender.
    """
    if task != FAMILY_TASK:
        return False
    person, other = entry["metadata"]["person1"], entry["metadata"]["person2"]
    if entry["answer"] in ("niece", "nephew"):
        return bool((person in load_tasks()[task][1](**options).female_names) != (entry["answer"] == "niece"))
    if entry["answer"] not in ("mother-in-law", "father-in-law"):
        return False
    couples = _COUPLE.findall(entry["question"])
    children = {name for *pair, names in couples if person in pair for name in re.split(", | and ", names)}
    return not any(other in pair and children.intersection(pair) for *pair, _ in couples)


def wrong_answer_notes(source: DataSource) -> list[str]:
    """Return a note if a source omits problems with wrong answers, or was prepared by a release that kept them."""
    if source.path.removeprefix(PREFIX) == FAMILY_TASK:
        count = sum(has_wrong_answer(entry, FAMILY_TASK, source.task_options) for entry in generate_rows(source))
        return [f"{source.path}: {omitted_note(count)}"] if count else []
    manifest = Path(source.path.removesuffix(".parquet") + ".manifest.json")
    text = manifest.read_text("utf-8") if manifest.name.startswith("rg_family") and manifest.is_file() else ""
    if not has_wrong_family_answers(text):
        return []
    return [
        f"{source.path}: an earlier release prepared this set, so its answers about in-laws are wrong. To leave those "
        "problems out, repeat `quorum data prepare` with another --out. Stored runs still need the old files."
    ]


def omitted_note(count: int) -> str:
    """Explain why a generated set has `count` fewer problems than were requested."""
    return f"{count:,} problems are left out, because reasoning-gym gives wrong answers for them."
