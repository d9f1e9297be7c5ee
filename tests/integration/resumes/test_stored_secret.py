"""A run in which an earlier release stored a secret still opens, and passes the secret to nothing new."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.integration.run_helpers import ROOT
from tests.support.settings_logs import make_earlier

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]
SECRET = "hunter2-of-this-test"
CODE = """
from pathlib import Path

from quorum.orchestration.monitoring.trackers.registry import SINKS
from quorum.registry import Entry, Options


def judge(completions, api_key, **_):
    Path(__file__).with_name("received").write_text(api_key)
    return [float(len(str(one)) % 2) for one in completions]


class Tracker:
    def __init__(self, run, options):
        Path(__file__).with_name("tracked").write_text(str(run.config))

    def __getattr__(self, name):
        return lambda *_, **__: None


SINKS["mine"] = Entry(Tracker, Options)
"""
CONFIG = f"""
run: {{dir: run, num_steps: 1, plugins: [mine]}}
model: {{path: {ROOT / "data/demo/base"}}}
data: {{train: [{{path: sums.jsonl}}], max_prompt_tokens: 32}}
rollout: {{max_completion_tokens: 24, prompts_per_step: 4, completions_per_prompt: 4, num_samplers: 1}}
learner: {{num_ranks: 1}}
report: {{sinks: [mine]}}
"""


def test_run_with_a_stored_secret_opens_and_shows_it_nowhere(tmp_path: Path) -> None:
    def quorum(*words: str, code: int = 0) -> str:
        environment = os.environ | {"XDG_CONFIG_HOME": str(tmp_path / "config")}
        command = [sys.executable, "-m", "quorum", *words]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=400)
        output = done.stdout + done.stderr
        assert done.returncode == code and SECRET not in output, output
        return output

    rows = [{"prompt": f"Calculate 1 + {number}.", "answer": 1 + number} for number in range(8)]
    (tmp_path / "sums.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    (tmp_path / "mine.py").write_text(CODE)
    (tmp_path / "my.yaml").write_text(CONFIG)
    rewards = "voting.rewards=[vote, {function: 'mine.py:judge', options: {api_key: EMPTY}}]"
    with_secret = rewards.replace("EMPTY", SECRET)
    assert "environment variable" in quorum("train", "my.yaml", with_secret, code=2)
    assert not (tmp_path / "run").exists()

    quorum("train", "my.yaml", rewards)
    make_earlier(tmp_path / "run", rewards)
    stored = {tmp_path / "run/config.yaml", tmp_path / "run/run.json"}
    for file in stored:
        file.write_text(file.read_text().replace("EMPTY", SECRET))
    quorum("trust", "run")
    assert "<hidden secret>" in quorum("train", "my.yaml", with_secret, "run.num_steps=2", "--resume=run", "--dry-run")
    quorum("train", "--resume=run", "run.num_steps=2")
    quorum("report", "run")
    quorum("export", "run", "exported")
    quorum("eval", "run/model", "sums.jsonl", "--preset=run/config.yaml", "--n=2", "--out=evaluated")
    again = ("train", "run/config.yaml", "run.dir=again", "--dry-run")
    assert "voting.rewards.1.options.api_key" in quorum(*again, code=2)
    quorum(*again, "voting.rewards.1.options.api_key=null")

    holders = {file for file in tmp_path.rglob("*") if file.is_file() and SECRET.encode() in file.read_bytes()}
    assert holders == {tmp_path / "run/config.yaml", tmp_path / "received"}
    assert "<hidden secret>" in (tmp_path / "tracked").read_text()
