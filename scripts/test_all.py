"""`make test-all`: run the tests that `make test` leaves out, in resumable parts.

    python scripts/test_all.py [PART ...] [--list]

A part that has passed is skipped until the source changes. PART is a part's name, or a word in the name.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FOLDER = ROOT / ".test-all"
"""The folder for the test results. It also caches a reference training run that several tests share."""
TWO_AT_ONCE = ("-n", "2", "--dist", "loadgroup", "--no-loadscope-reorder")
MOST_SECONDS = 7200.0
"""The time limit of one pytest invocation. Each test also has its own limit."""
NOT_COUNTED = 5
"""pytest's exit code when no test was selected."""


@dataclass(frozen=True)
class Part:
    """One invocation of pytest."""

    name: str
    arguments: tuple[str, ...]


def parts() -> list[Part]:
    """Return the pytest invocations that make up `make test-all`.

    The first runs the property-based tests with more examples than usual. The second runs the individual test cases
    that `make test` skips. Each remaining invocation runs one file of slow tests.
    """
    found = [Part("properties", ("-m", "hypothesis and not stack and not all", "-n", "logical", "--maxprocesses", "8"))]
    cases, files = [], []
    for path in sorted((ROOT / "tests").rglob("test_*.py")):
        text, name = path.read_text(encoding="utf-8"), str(path.relative_to(ROOT))
        if re.search(r"^@pytest\.mark\.all$|^pytestmark = [^=]*mark\.all\b", text, re.MULTILINE):
            files.append(name)
        elif "mark.all" in text or "others(" in text:
            cases.append(name)
    found.append(Part("other cases", ("-m", "all and not gpu", *TWO_AT_ONCE, *cases)))
    return found + [Part(Path(name).stem.removeprefix("test_"), ("-m", "all and not gpu", name)) for name in files]


def stamp() -> str:
    """Return a hash of all files in the checkout except Markdown files."""
    command = ["git", "ls-files", "-co", "--exclude-standard"]
    listed = subprocess.check_output(command, cwd=ROOT, text=True, timeout=60).splitlines()
    digest = hashlib.blake2b(digest_size=16)
    for name in sorted(set(listed)):
        if (ROOT / name).is_file() and not name.endswith(".md"):
            digest.update(name.encode() + (ROOT / name).read_bytes())
    return digest.hexdigest()


def run(part: Part) -> tuple[bool, float]:
    """Run one pytest invocation, and return (whether it passed, seconds taken)."""
    began = time.monotonic()
    command = [sys.executable, "-m", "pytest", "--durations=10", *part.arguments]
    env = os.environ | {"HYPOTHESIS_PROFILE": "thorough", "QUORUM_TEST_KEPT": str(FOLDER / "kept")}
    code = subprocess.run(command, cwd=ROOT, env=env, check=False, timeout=MOST_SECONDS).returncode
    return code in (0, NOT_COUNTED), time.monotonic() - began


def table(chosen: Sequence[Part], results: dict[str, dict[str, object]]) -> str:
    """Format the latest outcome and duration of each pytest invocation in `chosen`, one per line."""
    lines = []
    for part in chosen:
        result = results.get(part.name, {"outcome": "not run", "seconds": 0.0})
        lines.append(f"{result['outcome']:>8} {result['seconds']:7.0f} s  {part.name}")
    return "\n".join(lines)


def choose(found: Sequence[Part], words: Sequence[str]) -> list[Part]:
    """Return the pytest invocations in `found` that the command-line arguments `words` select.

    A word selects the invocation with exactly that name, or else all whose names contain it. No words select all.
    """
    named = {part.name for part in found}
    return [p for p in found if not words or any(w == p.name or (w not in named and w in p.name) for w in words)]


def main() -> int:
    """Run the pytest invocations that have not passed yet. Return 1 if any of them failed, otherwise 0."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else "")
    parser.add_argument("words", nargs="*", metavar="PART", help="run only these parts: names, or words in them")
    parser.add_argument("--list", action="store_true", help="list the parts with their last outcome and duration")
    given = parser.parse_args()
    chosen = choose(parts(), given.words)
    file = FOLDER / "results.json"
    results = json.loads(file.read_text()) if file.exists() else {}
    if given.list:
        sys.stdout.write(table(chosen, results) + "\n")
        return 0
    source = stamp()
    if results.get("source") != source:
        shutil.rmtree(FOLDER / "kept", ignore_errors=True)
        results = {name: {**old, "outcome": "older"} for name, old in results.items() if name != "source"}
        results["source"] = source
    FOLDER.mkdir(exist_ok=True)
    for part in chosen:
        if results.get(part.name, {}).get("outcome") == "passed":
            continue
        sys.stdout.write(f"=== {part.name}\n")
        sys.stdout.flush()
        has_passed, seconds = run(part)
        results[part.name] = {"outcome": "passed" if has_passed else "FAILED", "seconds": round(seconds, 1)}
        file.write_text(json.dumps(results, indent=1) + "\n")
    sys.stdout.write(table(chosen, results) + "\n")
    return int(any(results[part.name]["outcome"] != "passed" for part in chosen))


if __name__ == "__main__":
    sys.exit(main())
