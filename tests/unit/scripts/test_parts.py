"""Tests that `make test-all` covers every slow test and remembers which parts have passed."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from scripts import test_all as runner
from tests.support.source_rules import ROOT


def test_every_file_with_slow_tests_is_in_one_part() -> None:
    named = [word for part in runner.parts() for word in part.arguments if word.startswith("tests/")]
    texts = {path: path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py")}
    marked = [path for path, text in texts.items() if "mark.all" in text or "*others(" in text]
    assert len(named) == len(set(named)) and len(marked) > 20
    assert {str(path.relative_to(ROOT)) for path in marked} <= set(named)


def test_a_part_is_chosen_by_its_name_or_else_by_a_word() -> None:
    parts = [runner.Part(name, ()) for name in ("run", "nodes_run", "chaos")]
    assert [part.name for part in runner.choose(parts, ["run"])] == ["run"]
    assert [part.name for part in runner.choose(parts, ["nodes"])] == ["nodes_run"]
    assert runner.choose(parts, []) == parts


def test_only_failed_parts_are_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ran, broken = [], {"b"}
    monkeypatch.setattr(runner, "FOLDER", tmp_path / "kept")
    monkeypatch.setattr(runner, "parts", lambda: [runner.Part(name, ()) for name in "abc"])
    monkeypatch.setattr(runner, "run", lambda part: ran.append(part.name) or (part.name not in broken, 1.0))
    monkeypatch.setattr(runner, "stamp", lambda: "one")
    monkeypatch.setattr(sys, "argv", ["test_all.py"])
    assert runner.main() == 1 and ran == ["a", "b", "c"]
    broken.clear()
    assert runner.main() == 0 and ran[3:] == ["b"]
    monkeypatch.setattr(runner, "stamp", lambda: "another")
    assert runner.main() == 0 and ran[4:] == ["a", "b", "c"]
    results = json.loads((runner.FOLDER / "results.json").read_text())
    assert results["source"] == "another" and results["a"] == {"outcome": "passed", "seconds": 1.0}
