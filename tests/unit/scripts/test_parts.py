"""Tests that `make test-all` covers every slow test and remembers which files have passed."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from scripts import test_all as runner
from tests.conftest import pytest_ignore_collect
from tests.support.source_rules import ROOT


def test_every_file_with_slow_tests_is_in_a_part() -> None:
    named = {ROOT / file for part in runner.parts(with_release=True) for file in part.files}
    slow = re.compile(r"mark\.(all|release)|\*others\(|@(hypothesis\.)?given")
    marked = {path for path in (ROOT / "tests").rglob("test_*.py") if slow.search(path.read_text(encoding="utf-8"))}
    assert len(marked) > 20 and marked <= named


def test_files_of_stack_tests_are_imported_only_when_they_can_be_selected() -> None:
    def is_ignored(name: str, marks: str) -> bool:
        config = SimpleNamespace(option=SimpleNamespace(markexpr=marks))
        return bool(pytest_ignore_collect(ROOT / f"tests/integration/test_{name}.py", config))

    assert is_ignored("chaos", "stack and not all")
    assert not is_ignored("chaos", runner.SLOW)
    assert not is_ignored("chaos", "all or not stack")
    assert not is_ignored("recommended_run", "all and not gpu")


def test_a_part_is_chosen_by_its_name_or_else_by_a_word() -> None:
    parts = [runner.Part(name, ()) for name in ("run", "nodes_run", "chaos")]
    assert [part.name for part in runner.choose(parts, ["run"])] == ["run"]
    assert [part.name for part in runner.choose(parts, ["nodes"])] == ["nodes_run"]
    assert runner.choose(parts, []) == parts


@pytest.mark.all
def test_only_failed_files_are_repeated_and_release_checks_run_by_name(tmp_path: Path) -> None:
    for folder in ("scripts", "tests"):
        (tmp_path / folder).mkdir()
    script = shutil.copy(runner.__file__, tmp_path / "scripts")
    (tmp_path / "pytest.ini").touch()
    (tmp_path / ".gitignore").write_text(".*\n__pycache__\n")
    for name, mark, check in (("a", "all", "True"), ("b", "all", "os.path.exists('.fixed')"), ("c", "release", "True")):
        header = f"import os, pytest\npytestmark = pytest.mark.{mark}\n"
        (tmp_path / f"tests/test_{name}.py").write_text(f"{header}def test_1(): assert {check}\ndef test_2(): pass\n")
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True, timeout=60)

    def call(*words: str) -> tuple[int, set[str]]:
        """Return the script's exit code and the parts that it ran."""
        env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "xdist.plugin"}
        done = subprocess.run([sys.executable, script, *words], env=env, capture_output=True, text=True, timeout=120)
        return done.returncode, set(re.findall(r"PASSED tests/test_(\w)", done.stdout))

    assert call("--list") == (0, set())
    assert call("misspelt") == (2, set())
    assert call() == (1, {"a", "b"})
    (tmp_path / ".fixed").touch()
    assert call() == (0, {"b"})
    assert call() == (0, set())
    assert call("a", "c") == (0, {"a", "c"})
    (tmp_path / "source.py").touch()
    assert call() == (0, {"a", "b"})
