"""`make test-all`: run the tests that CI leaves out, in one pytest session with two workers.

    python scripts/test_all.py [PART ...] [--list]

Without arguments, a file that has passed is skipped until the source changes, so an interrupted call continues where it
stopped. PART is a part's name, or a word in the name. Named parts always run, including their release checks.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[1]
TWO_AT_ONCE = ("-n", "2", "--dist", "loadgroup", "--no-loadscope-reorder")
SLOW = "(all or release or hypothesis) and not gpu"
OUTCOMES = ("FAILED", "not run", "older", "passed")
"""A part has the first of these outcomes that any of its files has. "older" means that the source has changed since."""


@dataclass(frozen=True)
class Part:
    """Test files that can be selected by one name."""

    name: str
    files: tuple[str, ...]


class Results:
    """A pytest plug-in that stores each file's outcome and duration as soon as its last test ends."""

    def __init__(self, path: Path, source: str) -> None:
        """Read earlier results from `path`. `source` is the hash of the current checkout."""
        self._path = path
        self._source = source
        self._stored: dict[str, dict[str, Any]] = json.loads(path.read_text()) if path.exists() else {}
        self._num_left: Counter[str] = Counter()
        self._reports: dict[str, list[pytest.TestReport]] = {}

    def outcome(self, file: str) -> str:
        """Return the file's latest outcome, which is one of `OUTCOMES`."""
        if file not in self._stored:
            return "not run"
        return str(self._stored[file]["outcome"]) if self._stored[file]["source"] == self._source else "older"

    def describe(self, part: Part) -> str:
        """Format a part's latest outcome and duration as one line."""
        outcome = min(map(self.outcome, part.files), key=OUTCOMES.index)
        seconds = sum(self._stored[file]["seconds"] for file in part.files if file in self._stored)
        return f"{outcome:>8} {seconds:7.0f} s  {part.name}"

    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        # A worker that replaces a crashed one reports the whole collection again.
        self._num_left = self._num_left or Counter(name.partition("::")[0] for name in ids)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file = report.fspath
        reports = self._reports.setdefault(file, [])
        reports.append(report)
        if report.when == "teardown":
            self._num_left[file] -= 1
        if report.failed or not self._num_left[file]:
            self._stored[file] = {
                "outcome": "FAILED" if any(one.failed for one in reports) else "passed",
                "seconds": round(sum(one.duration for one in reports), 1),
                "source": self._source,
            }
            self._path.parent.mkdir(exist_ok=True)
            self._path.write_text(json.dumps(self._stored, indent=1) + "\n")


def parts(*, with_release: bool) -> list[Part]:
    """Return the parts: the property-based tests, the extra cases of parametrized tests and each file of slow tests."""
    mark = r"mark\.(all|release)\b" if with_release else r"mark\.all\b"
    properties, cases, whole = [], [], []
    for path in sorted((ROOT / "tests").rglob("test_*.py")):
        text = path.read_text(encoding="utf-8")
        file = str(path.relative_to(ROOT))
        if re.search(r"^ *@given\(|\.TestCase$", text, re.MULTILINE):
            properties.append(file)
        if re.search(rf"^@pytest\.{mark}|^pytestmark = [^=]*{mark}", text, re.MULTILINE):
            whole.append(Part(path.stem.removeprefix("test_"), (file,)))
        elif re.search(rf"{mark}|^from tests.support.kinds ", text, re.MULTILINE):
            cases.append(file)
    found = [Part("properties", tuple(properties)), Part("other cases", tuple(cases)), *whole]
    return [part for part in found if part.files]


def stamp() -> str:
    """Return a hash of all files in the checkout except Markdown files."""
    command = ["git", "ls-files", "-co", "--exclude-standard"]
    listed = subprocess.check_output(command, cwd=ROOT, text=True, timeout=60).splitlines()
    digest = hashlib.blake2b(digest_size=16)
    for name in sorted(set(listed)):
        if (ROOT / name).is_file() and not name.endswith(".md"):
            digest.update(name.encode() + (ROOT / name).read_bytes())
    return digest.hexdigest()


def choose(found: Sequence[Part], words: Sequence[str]) -> list[Part]:
    """Return the parts in `found` that the command-line arguments `words` select.

    A word selects the part with exactly that name, or else all whose names contain it. No words select all.
    """
    named = {part.name for part in found}
    return [p for p in found if not words or any(w == p.name or (w not in named and w in p.name) for w in words)]


def main() -> int:
    """Run or list the selected parts, and return pytest's exit code."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else "")
    parser.add_argument("words", nargs="*", metavar="PART", help="run only these parts: names, or words in them")
    parser.add_argument("--list", action="store_true", help="list the parts with their last outcome and duration")
    given = parser.parse_args()
    chosen = choose(parts(with_release=bool(given.words)), given.words)
    if not chosen:
        parser.error(f"No part is named {' or '.join(given.words)}. Use --list to see the names.")
    results = Results(ROOT / ".test-all/files.json", stamp())
    files = sorted({file for part in chosen for file in part.files if given.words or results.outcome(file) != "passed"})
    code = 0
    if files and not given.list:
        os.chdir(ROOT)
        os.environ["HYPOTHESIS_PROFILE"] = "thorough"
        marks = SLOW if given.words else f"{SLOW} and not release"
        code = pytest.main(["-m", marks, *TWO_AT_ONCE, "-v", "-rfEs", "--durations=25", *files], plugins=[results])
    print("\n".join(map(results.describe, chosen)))
    return code


if __name__ == "__main__":
    sys.exit(main())
