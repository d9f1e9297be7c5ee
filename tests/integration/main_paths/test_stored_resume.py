"""Tests of resuming a run that commit 5283677 stored."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from quorum import read_ledger, read_metrics
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.orchestration.records.run_dir import read_info
from tests.integration.faults.test_exits import terminate_all_processes
from tests.support.integration.run_helpers import Finished, start, wait_for_ledger
from tests.support.stored_run import NEXT_GROUPS, unpack

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def resumed(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Any], Finished]:
    """Resume the stored run and stop it with SIGTERM. Return its directory, the expected results and the process."""
    folder = tmp_path_factory.mktemp("stored")
    expected, run = unpack(folder), folder / "runs/old"
    shutil.copy(NEXT_GROUPS, run / "groups/step-000003.b00.i00.parquet")
    process = start("train", "--resume", "runs/old", "run.num_steps=100000", cwd=folder)
    wait_for_ledger(run, len(read_ledger(run)) + 1, limit=240)
    return run, expected, terminate_all_processes(process)


def test_resumed_old_run_takes_the_expected_next_step(resumed: tuple[Path, dict[str, Any], Finished]) -> None:
    run, expected, _ = resumed
    assert [[row.group_id, row.step, row.prompt_id] for row in read_ledger(run)[:8]] == [
        [group_id, step, prompt_id] for group_id, step, _, _, prompt_id, _ in expected["ledger"][:8]
    ]
    made = next(row for row in read_metrics(run).to_pylist() if row["step"] == 3)
    wanted = expected["metrics"]["3"]
    assert {name: made[name] for name in wanted} == pytest.approx(wanted, rel=1e-4)


def test_sigterm_to_all_processes_leaves_a_checkpoint(resumed: tuple[Path, dict[str, Any], Finished]) -> None:
    run, _, ended = resumed
    assert "--resume" in ended.output and read_info(run).state == "interrupted"
    assert max(checkpoint_steps(run)) > 3, "where the stored run ended"
