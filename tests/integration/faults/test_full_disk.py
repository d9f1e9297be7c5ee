"""Tests of a disk that fills up while real learner ranks write weights."""

import os
import subprocess

import pytest

from quorum.orchestration.records.checkpoint import checkpoint_steps
from tests.support.integration.exact_runs import STEPS, plain_arguments
from tests.support.integration.run_helpers import history, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1500)]


@pytest.fixture
def disk(tmp_path):
    mount = tmp_path / "small"
    mount.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", str(mount)]
    if subprocess.run(command, capture_output=True, timeout=30, check=False).returncode:
        pytest.skip("mounting a small file system needs root")
    yield mount
    subprocess.run(["umount", str(mount)], timeout=30, check=False)


def test_run_resumes_to_the_same_weights_after_a_full_disk_in_a_checkpoint_and_in_the_export(undisturbed, disk):
    run = disk / "run"
    start = plain_arguments(run, "run.plugins=[tests.support.integration.disk_filler]", "rollout.num_samplers=1")
    resume = ["train", "--resume", str(run)]
    for arguments, written, saved in [(start, "step-000004", 2), (resume, "model", STEPS)]:
        failed = quorum(*arguments, env=os.environ | {"FULL_DISK_AT": written})
        error = failed.output.partition("quorum: error: ")[2]
        assert failed.code == 5 and "disk full" in error and "--resume" in error, failed.output[-3000:]
        assert checkpoint_steps(run)[-1] == saved and not [*run.glob("*model"), *run.glob("models/*")]
        (disk / "filler").unlink()
    done = quorum(*resume)
    assert done.code == 0, done.output[-3000:]
    assert history(run).weights == history(undisturbed).weights
