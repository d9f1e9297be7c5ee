"""Tests for the mark `exclusive`, with two real pytest workers."""

import subprocess
import sys

TESTS = """
import time
from pathlib import Path
import pytest

def record(event):
    with Path(__file__).with_name("events").open("a") as file:
        print(event, file=file)

@pytest.mark.parametrize("name", [*"ab", pytest.param("x", marks=pytest.mark.exclusive), *"cdefg"])
def test_work(name):
    record(f"start {name}")
    time.sleep(0.2)
    record(f"end {name}")
"""


def test_no_test_overlaps_an_exclusive_test(tmp_path, pytestconfig):
    (tmp_path / "test_work.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-n", "2", "-p", "tests.support.exclusive", str(tmp_path)]
    subprocess.run([*command, f"--basetemp={tmp_path / 'temp'}"], cwd=pytestconfig.rootpath, check=True, timeout=60)
    before, _, after = (tmp_path / "events").read_text().partition("start x\n")
    assert before.count("start") == before.count("end")
    assert after.startswith("end x\n")
