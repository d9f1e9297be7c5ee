"""Starts, resumes and forks runs as far as their directories, without any worker."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

from quorum.configs.load import apply_override
from quorum.configs.yaml_text import read_yaml, write_yaml
from quorum.orchestration.driver.training import _open_directory
from quorum.orchestration.setup.checked_run import CheckedRun, check_run
from quorum.utils.trees import value_at
from tests.support.integration.run_helpers import ROOT

MODEL = ROOT / "data/demo/base"


def write_prompts(path: Path, numbers: Iterable[int]) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps({"prompt": f"1+{one}", "answer": str(one + 1)}) + "\n" for one in numbers))
    return path


def begin(source: str | Path | None, *words: str, resume: str | Path | None = None) -> CheckedRun:
    """Check a run and store it as the driver does."""
    run = check_run(source, words, resume)
    _open_directory(run).close()
    return run


def edit(file: Path, *overrides: str) -> None:
    tree = read_yaml(file.read_text())
    for override in overrides:
        assert not apply_override(tree, override)
    file.write_text(write_yaml(tree))


def delete(file: Path, name: str) -> None:
    """Delete the line of one setting."""
    tree = read_yaml(file.read_text())
    *sections, field = name.split(".")
    del value_at(tree, sections)[field]
    file.write_text(write_yaml(tree))
