"""The newest supported Python resumes a run that the oldest one stored."""

import time

import pytest

from quorum import read_metrics
from tests.support.integration.newest_python import newest_python
from tests.support.integration.run_helpers import finish, start
from tests.support.stored_run import DEBIAN_ARCHIVE, extract

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1800)]


def test_newest_python_resumes_a_run_of_the_oldest(tmp_path):
    extract(DEBIAN_ARCHIVE, tmp_path)
    python = newest_python()
    began = time.monotonic()
    done = finish(start("train", "--resume", "runs/debian", "run.num_steps=2", cwd=tmp_path, python=python), began)
    assert done.code == 0, done.output[-3000:]
    assert read_metrics(tmp_path / "runs/debian")["step"].to_pylist() == [0, 1]
