"""examples/try_a_reward.py runs as a user would start it."""

import re
import subprocess
import sys

import pytest

from tests.support.source_rules import ROOT


@pytest.mark.slow
def test_reward_function_gets_the_majority_answer(tmp_path):
    command = [sys.executable, ROOT / "examples/try_a_reward.py"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=250)
    assert re.findall(r"^\d\.\d", output, re.MULTILINE) == ["1.5", "1.0", "0.0"]
