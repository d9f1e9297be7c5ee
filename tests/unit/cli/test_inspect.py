"""Tests of `quorum inspect` as a process: it prints its URL, serves pages and exits cleanly on Ctrl-C."""

from __future__ import annotations

import signal
import subprocess
import sys
import urllib.request
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from quorum.types import Role
from tests.support.run_builder import close_step, make_run

COMMAND = [sys.executable, "-m", "quorum", "inspect"]


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_inspect_serves_until_ctrl_c_and_reports_a_port_in_use(tmp_path: Path) -> None:
    run = tmp_path / "run"
    close_step(run, make_run(run), 0, {0: ["7", "7", "3", None]}, Role.TRAIN)
    (run / "run.json").write_text("{}")
    with subprocess.Popen([*COMMAND, str(run), "--no-browser"], stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            url = server.stdout.readline().split()[0]
            assert url.startswith("http://127.0.0.1:")
            with urllib.request.urlopen(url, timeout=30) as page:
                assert "1 of 1 groups" in page.read().decode()
            taken = str(urlsplit(url).port)
            second = subprocess.run(
                [*COMMAND, str(run), "--no-browser", "--port", taken], capture_output=True, text=True, timeout=60
            )
            assert second.returncode == 4 and "Choose another port with --port" in second.stderr
            server.send_signal(signal.SIGINT)
            assert server.wait(timeout=30) == 0
        finally:
            server.kill()


@pytest.mark.slow
def test_inspect_reports_a_missing_run_without_a_traceback(tmp_path: Path) -> None:
    made = subprocess.run([*COMMAND, str(tmp_path / "no-run")], capture_output=True, text=True, timeout=60)
    assert made.returncode == 3 and "no-run" in made.stderr and "Traceback" not in made.stderr
