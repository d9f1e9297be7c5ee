"""Tests of resuming from a remote copy after losing the disk."""

from __future__ import annotations

import os
import shutil
import signal
import time
from pathlib import Path

import pytest

from quorum.orchestration.records.run_dir import read_info
from tests.support.integration.exact_runs import assert_same, plain_arguments
from tests.support.integration.run_helpers import RUN_SECONDS, finish, quorum, start

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]


def test_run_that_loses_its_directory_resumes_from_its_copy_exactly(undisturbed: Path, tmp_path: Path) -> None:
    run, back, url = tmp_path / "run", tmp_path / "back", f"file://{tmp_path / 'store'}"
    process, began = start(*plain_arguments(run, f"run.copy_to={url}", "rollout.num_samplers=1")), time.monotonic()

    def wait_for_checkpoint(folder: Path) -> None:
        while not (folder / "checkpoints" / "latest").exists():
            assert process.poll() is None and time.monotonic() - began < RUN_SECONDS
            time.sleep(0.2)

    wait_for_checkpoint(run)
    os.kill(process.pid, signal.SIGSTOP)  # The upload continues in another process, so the run cannot finish first.
    wait_for_checkpoint(tmp_path / "store")
    shutil.rmtree(run)
    os.kill(process.pid, signal.SIGCONT)
    lost = finish(process, began)
    assert lost.code != 0 and f"quorum train --resume {url}" in lost.output, lost.output[-3000:]
    assert "is kept" not in lost.output
    resumed = quorum("train", "--resume", url, f"run.dir={back}")
    assert resumed.code == 0, resumed.output[-3000:]
    assert read_info(back).incarnation == 1
    assert_same(back, undisturbed)
