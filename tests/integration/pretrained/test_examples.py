"""The programs in examples/ that train run as a user would start them."""

import re
import subprocess
import sys

import pytest

from tests.support.integration.run_helpers import ROOT, RUN_SECONDS, descendants, history, seconds_until_gone

pytestmark = [pytest.mark.stack, pytest.mark.slow]


@pytest.fixture(autouse=True)
def allow_downloads(monkeypatch):
    """Let the examples download their models. The test suite is offline by default."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")


def run_example(name, folder, timeout=RUN_SECONDS):
    folder.mkdir(exist_ok=True)
    return subprocess.check_output([sys.executable, ROOT / "examples" / name], cwd=folder, text=True, timeout=timeout)


@pytest.mark.timeout(RUN_SECONDS)
def test_callback_stops_the_demo_early(tmp_path):
    found = re.search(r"after (\d+) steps.\nGreedy .* (\d+)% to (\d+)%", run_example("stop_early.py", tmp_path))
    steps, before, after = map(int, found.groups())
    assert 1 < steps < 16 and after > before and (tmp_path / "runs/stop-early/model/config.json").is_file()


@pytest.mark.timeout(3 * RUN_SECONDS)
def test_killed_script_resumes_to_the_same_weights(tmp_path):
    name = "train_on_a_dataset.py"
    assert re.findall(r"After step (\d)", run_example(name, tmp_path / "whole")) == ["1", "2", "3"]
    with subprocess.Popen([sys.executable, ROOT / "examples" / name], cwd=tmp_path, stdout=subprocess.PIPE) as killed:
        assert any(b"After step 2" in line for line in killed.stdout)
        children = descendants(killed.pid)
        killed.kill()
    seconds_until_gone(children, 60)
    assert "After step 3" in run_example(name, tmp_path)
    assert history(tmp_path / "runs/sums") == history(tmp_path / "whole/runs/sums")


@pytest.mark.timeout(3 * RUN_SECONDS)
def test_model_learns_to_call_a_tool_from_the_script(tmp_path):
    output = run_example("train_with_a_tool.py", tmp_path, timeout=3 * RUN_SECONDS)
    found = re.search(r"Sampled accuracy went from (\d+)% to (\d+)%", output)
    assert int(found[2]) > int(found[1])
