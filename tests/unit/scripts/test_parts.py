"""Tests that `make test-all` covers every test and remembers which parts have passed."""

from __future__ import annotations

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
    folders = [folder for part in runner.list_parts().values() for folder in part]
    in_parts = [file for folder in folders for file in folder.rglob("test_*.py")]
    without_gpu = set(ROOT.glob("tests/**/test_*.py")) - set(ROOT.glob("tests/gpu/**/test_*.py"))
    assert sorted(in_parts) == sorted(without_gpu)


def test_files_of_stack_tests_are_imported_only_when_they_can_be_selected() -> None:
    def is_ignored(name: str, marks: str) -> bool:
        config = SimpleNamespace(option=SimpleNamespace(markexpr=marks))
        [file] = runner.files_named(name)
        return bool(pytest_ignore_collect(file, config))

    assert is_ignored("chaos", "stack and not slow")
    assert is_ignored("tally", "stack and not slow")
    assert not is_ignored("chaos", "stack or gpu and not slow")
    assert not is_ignored("chaos", "not (gpu and not slow and stack)")
    assert not is_ignored("recommended_run", "stack and not slow")


def test_a_word_selects_the_file_of_that_name_or_else_all_that_contain_it() -> None:
    assert runner.files_named("chaos") == [ROOT / "tests/integration/faults/test_chaos.py"]
    nodes_run = ROOT / "tests/integration/clusters/test_nodes_run.py"
    assert nodes_run not in runner.files_named("run")
    assert nodes_run in runner.files_named("s_run")


@pytest.mark.slow
def test_only_failed_parts_are_repeated_until_the_source_changes(tmp_path, monkeypatch, capfd) -> None:
    (tmp_path / "pytest.ini").touch()
    (tmp_path / ".gitignore").write_text(".*\n__pycache__\n")
    checks = {
        "unit/test_a.py": "True",
        "contracts/test_c.py": "True",
        "integration/rest/test_b.py": "os.path.exists('.fixed')",
    }
    for name, check in checks.items():
        file = tmp_path / "tests" / name
        file.parent.mkdir(parents=True)
        file.write_text(f"import os\ndef test_1(): assert {check}\n")
    (tmp_path / "scripts").mkdir()
    (tmp_path / "scripts/test_312.sh").symlink_to(shutil.which("true"))
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True, timeout=60)
    monkeypatch.setattr(runner, "ROOT", tmp_path)
    monkeypatch.setattr(runner, "RESULTS", tmp_path / ".test-all/parts.json")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "xdist.plugin")

    def call(*words: str) -> tuple[int, list[str]]:
        """Return the script's exit code and the parts that it ran."""
        monkeypatch.setattr(sys, "argv", ["test_all.py", *words])
        return runner.main(), re.findall(r"^=== (\S+)$", capfd.readouterr().out, re.MULTILINE)

    assert call("--list") == (0, [])
    with pytest.raises(SystemExit):
        call("misspelt")
    assert call() == (1, ["unit", "rest", "base-package"])
    (tmp_path / ".fixed").touch()
    assert call() == (0, ["rest"])
    assert call() == (0, [])
    assert call("unit", "b") == (0, ["unit", "b"])
    (tmp_path / "source.py").touch()
    assert call() == (0, ["unit", "rest", "base-package"])
