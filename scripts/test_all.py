"""`make test-all`: run every test that needs no GPU, in named parts.

    python scripts/test_all.py [NAME ...] [--list]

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
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / ".test-all/parts.json"
PYTEST = (sys.executable, "-m", "pytest", "-n", "2", "-rfEs", "--durations=25")
SLOW = "all and not release and not gpu"
RELEASE = "release and not gpu"
IN_CI = "not all and not release and not gpu"
PART_SECONDS = 3 * 3600
"""The timeout for one part. Each test has its own, so this one only detects a stuck pytest."""
BASE_PACKAGE = "base-package"
"""The name of the part that runs on Python 3.12, in an environment without the training packages."""


@dataclass(frozen=True)
class Part:
    """The tests with certain markers in certain files. Each part takes less than 40 minutes on two cores."""

    name: str
    marks: str
    patterns: str = "*"
    """Patterns of file names without `test_` and `.py`. Among parts with equal `marks`, the first match decides."""
    folder: str = "tests"

    def matches(self, file: str) -> bool:
        stem = Path(file).stem.removeprefix("test_")
        return file.startswith(self.folder) and any(fnmatch(stem, pattern) for pattern in self.patterns.split())


PARTS = (
    Part("fast", f"not stack and not ci and {IN_CI}"),
    Part("stack", f"stack and not ci and {IN_CI}"),
    Part("ci", f"ci and {IN_CI}"),
    Part("units", SLOW, folder="tests/unit"),
    Part("engines", SLOW, "*engine* arrived_weights cpu_kernels families in_flight scheduler two_workers *transfer*"),
    Part("models", SLOW, "export* long_completions lora_* *mixture* qwen3_5 routing_* weight_check"),
    Part("learner", SLOW, "average* fused_head learner_* *_memory objective relayout scores sequence* skipping zero_*"),
    Part("faults", SLOW, "chaos *_failures exits failed_start rank_actors *resume* safe_mode slow_storage"),
    Part("clusters", SLOW, "alerts fleet gpu_places installed jobs* multi_host node* *pythons prometheus *simulated*"),
    Part("commands", SLOW, "bench_* checks_and_controls distill experiments review_run sweep take_apart trl_peer"),
    Part("runs", SLOW),
    Part("planted-faults", RELEASE, "planted_faults"),
    Part("tutorial", RELEASE, "tutorial"),
    Part("release", RELEASE),
)


def list_test_files() -> list[str]:
    return sorted(str(path.relative_to(ROOT)) for path in (ROOT / "tests").rglob("test_*.py"))


def files_of(part: Part, files: Sequence[str]) -> list[str]:
    """Return those of `files` that belong to `part`."""
    earlier = [other for other in PARTS[: PARTS.index(part)] if other.marks == part.marks]
    return [file for file in files if part.matches(file) and not any(other.matches(file) for other in earlier)]


def stamp() -> str:
    """Return a hash of all files in the checkout except Markdown files."""
    command = ["git", "ls-files", "-co", "--exclude-standard"]
    listed = subprocess.check_output(command, cwd=ROOT, text=True, timeout=60).splitlines()
    digest = hashlib.blake2b(digest_size=16)
    for name in sorted(set(listed)):
        if (ROOT / name).is_file() and not name.endswith(".md"):
            digest.update(name.encode() + (ROOT / name).read_bytes())
    return digest.hexdigest()


def run_pytest(marks: str, files: Sequence[str]) -> dict[str, Any]:
    """Run the tests of `files` that `marks` selects, and return whether they passed and how many ran."""
    others = [f"--ignore={file}" for file in list_test_files() if file not in files]
    distribution = "worksteal" if marks.startswith("not stack") else "loadgroup"
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.xml")
        options = ["-m", marks, "--dist", distribution, "--no-loadscope-reorder", f"--junitxml={report}"]
        environment = os.environ | {"HYPOTHESIS_PROFILE": "thorough"}
        code = subprocess.call([*PYTEST, *options, *others], cwd=ROOT, env=environment, timeout=PART_SECONDS)
        totals = ElementTree.parse(report).getroot()[0].attrib if report.exists() else {}
    counts = f"{totals.get('tests', 0)} tests, {totals.get('skipped', 0)} skipped"
    return {"has_passed": code == 0, "counts": counts}


def run_named(name: str) -> dict[str, Any]:
    """Run a part, or else all tests in the files whose names contain `name`."""
    if name == BASE_PACKAGE:
        code = subprocess.call([ROOT / "scripts/test_312.sh"], timeout=PART_SECONDS)
        return {"has_passed": code == 0, "counts": ""}
    for part in PARTS:
        if part.name == name:
            return run_pytest(part.marks, files_of(part, list_test_files()))
    return run_pytest("not gpu", files_named(name))


def files_named(word: str) -> list[str]:
    """Return the test files called `test_WORD.py`, or else all whose names contain `word`."""
    files = list_test_files()
    exact = [file for file in files if Path(file).stem == f"test_{word}"]
    return exact or [file for file in files if word in Path(file).stem]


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
    all_names = [*(part.name for part in PARTS), BASE_PACKAGE]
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
