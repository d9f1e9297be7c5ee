"""Tests that `make test-all` covers every test and remembers which parts have passed."""

from __future__ import annotations

import itertools
import re
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest

from scripts import test_all as runner
from tests.conftest import pytest_ignore_collect
from tests.support.source_rules import ROOT


def test_every_test_that_needs_no_gpu_is_in_exactly_one_part() -> None:
    files, kinds = runner.list_test_files(), ("stack", "ci", "all", "release", "gpu")
    files_by_part = {part: runner.files_of(part, files) for part in runner.PARTS}
    assert all(files_by_part.values())
    for values in itertools.product((False, True), repeat=len(kinds)):
        marks = dict(zip(kinds, values, strict=True))
        selected = [file for part, own in files_by_part.items() if eval(part.marks, marks) for file in own]
        assert sorted(selected) == ([] if marks["gpu"] else files)


def test_files_of_stack_tests_are_imported_only_when_they_can_be_selected() -> None:
    def is_ignored(name: str, marks: str) -> bool:
        config = SimpleNamespace(option=SimpleNamespace(markexpr=marks))
        return bool(pytest_ignore_collect(ROOT / f"tests/integration/test_{name}.py", config))

    assert is_ignored("chaos", "stack and not all")
    assert not is_ignored("chaos", "(all or release) and not gpu")
    assert not is_ignored("chaos", "all or not stack")
    assert not is_ignored("recommended_run", "all and not gpu")


def test_a_word_selects_the_file_of_that_name_or_else_all_that_contain_it() -> None:
    assert runner.files_named("chaos") == ["tests/integration/faults/test_chaos.py"]
    assert "tests/integration/clusters/test_nodes_run.py" not in runner.files_named("run")
    assert "tests/integration/clusters/test_nodes_run.py" in runner.files_named("s_run")


@pytest.mark.slow
def test_only_failed_parts_are_repeated_until_the_source_changes(tmp_path, monkeypatch, capfd) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "pytest.ini").touch()
    (tmp_path / ".gitignore").write_text(".*\n__pycache__\n")
    for name, check in (("a", "True"), ("b", "os.path.exists('.fixed')")):
        (tmp_path / f"tests/test_{name}.py").write_text(f"import os\ndef test_1(): assert {check}\n")
    (tmp_path / "scripts").mkdir()
    (tmp_path / "scripts/test_312.sh").symlink_to(shutil.which("true"))
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True, timeout=60)
    monkeypatch.setattr(runner, "ROOT", tmp_path)
    monkeypatch.setattr(runner, "RESULTS", tmp_path / ".test-all/parts.json")
    monkeypatch.setattr(runner, "PARTS", (runner.Part("first", "not gpu", "a"), runner.Part("rest", "not gpu")))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "xdist.plugin")

    def call(*words: str) -> tuple[int, list[str]]:
        """Return the script's exit code and the parts that it ran."""
        monkeypatch.setattr(sys, "argv", ["test_all.py", *words])
        return runner.main(), re.findall(r"^=== (\S+)$", capfd.readouterr().out, re.MULTILINE)

    assert call("--list") == (0, [])
    with pytest.raises(SystemExit):
        call("misspelt")
    assert call() == (1, ["first", "rest", "base-package"])
    (tmp_path / ".fixed").touch()
    assert call() == (0, ["rest"])
    assert call() == (0, [])
    assert call("first", "b") == (0, ["first", "b"])
    (tmp_path / "source.py").touch()
    assert call() == (0, ["first", "rest", "base-package"])
