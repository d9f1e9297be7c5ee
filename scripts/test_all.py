"""`make test-all`: run every test that needs no GPU, in parts.

    python scripts/test_all.py [NAME ...] [--list]

The parts are the unit and contract tests, each folder of tests/integration, and the tests of the base package.
Without arguments, a part that has passed is skipped until the source changes, so an interrupted call continues with the
part at which it stopped. NAME is a part, or a word in the names of test files. Whatever is named always runs.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / ".test-all/parts.json"
PYTEST = (sys.executable, "-m", "pytest", "-m", "not gpu", "-rfEs", "--durations=25")
PAIRS = ("-n", "2", "--dist", "loadgroup", "--no-loadscope-reorder")
PART_SECONDS = 3 * 3600
"""The timeout for one part. Each test has its own, so this one only detects a stuck pytest."""
BASE_PACKAGE = "base-package"
"""The name of the part that runs on Python 3.12, in an environment without the training packages."""


def list_parts() -> dict[str, list[Path]]:
    """Return the folders that pytest runs for each part."""
    parts = {"unit": [ROOT / "tests/unit", ROOT / "tests/contracts"]}
    for file in sorted(ROOT.glob("tests/integration/*/test_*.py")):
        parts[file.parent.name] = [file.parent]
    return parts


def stamp() -> str:
    """Return a hash of all files in the checkout except Markdown files."""
    command = ["git", "ls-files", "-co", "--exclude-standard"]
    listed = subprocess.check_output(command, cwd=ROOT, text=True, timeout=60).splitlines()
    digest = hashlib.blake2b(digest_size=16)
    for name in sorted(set(listed)):
        if (ROOT / name).is_file() and not name.endswith(".md"):
            digest.update(name.encode() + (ROOT / name).read_bytes())
    return digest.hexdigest()


def run_pytest(paths: Sequence[Path]) -> dict[str, Any]:
    """Run the tests in `paths`, and return whether they passed and how many ran."""
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.xml")
        command = [*PYTEST, *PAIRS, f"--junitxml={report}", *map(str, paths)]
        environment = os.environ | {"HYPOTHESIS_PROFILE": "thorough"}
        code = subprocess.call(command, cwd=ROOT, env=environment, timeout=PART_SECONDS)
        totals = ElementTree.parse(report).getroot()[0].attrib if report.exists() else {}
    counts = f"{totals.get('tests', 0)} tests, {totals.get('skipped', 0)} skipped"
    return {"has_passed": code == 0, "counts": counts}


def run_named(name: str) -> dict[str, Any]:
    """Run a part, or else all tests in the files whose names contain `name`."""
    if name == BASE_PACKAGE:
        code = subprocess.call([ROOT / "scripts/test_312.sh"], timeout=PART_SECONDS)
        return {"has_passed": code == 0, "counts": ""}
    return run_pytest(list_parts().get(name) or files_named(name))


def files_named(word: str) -> list[Path]:
    """Return the test files called `test_WORD.py`, or else all whose names contain `word`."""
    files = sorted(ROOT.glob("tests/**/test_*.py"))
    exact = [file for file in files if file.stem == f"test_{word}"]
    return exact or [file for file in files if word in file.stem]


def outcome_of(result: dict[str, Any] | None, source: str) -> str:
    """Return a stored result's outcome. "older" means that the source has changed since."""
    if result is None:
        return "not run"
    if result["source"] != source:
        return "older"
    return "passed" if result["has_passed"] else "FAILED"


def main() -> int:
    """Run or list the selected parts. Return 1 if one that ran has failed."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else "")
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only these parts, or the files with these words")
    parser.add_argument("--list", action="store_true", help="list the parts with their last outcome and duration")
    given = parser.parse_args()
    all_names = [*list_parts(), BASE_PACKAGE]
    if unknown := [name for name in given.names if name not in all_names and not files_named(name)]:
        parser.error(f"No part or test file is named {' or '.join(unknown)}. Use --list to see the parts.")
    source = stamp()
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    unfinished = [name for name in all_names if outcome_of(results.get(name), source) != "passed"]
    selected = [] if given.list else given.names or unfinished
    for name in selected:
        print(f"=== {name}", flush=True)
        began = time.monotonic()
        results[name] = run_named(name) | {"source": source}
        results[name]["seconds"] = time.monotonic() - began
        RESULTS.parent.mkdir(exist_ok=True)
        RESULTS.write_text(json.dumps(results, indent=1) + "\n")
    for name in given.names or all_names:
        result = results.get(name)
        details = f"{result['seconds']:6.0f} s  {result['counts']}" if result else ""
        print(f"{outcome_of(result, source):>8}  {name:15}{details}")
    return 0 if all(results[name]["has_passed"] for name in selected) else 1


if __name__ == "__main__":
    sys.exit(main())
