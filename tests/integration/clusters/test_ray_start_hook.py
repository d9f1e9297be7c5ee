"""A head node that `ray start` starts with Quorum's hook makes no request for usage statistics, and still runs jobs."""

import sys
import time

import pytest

from tests.support.integration.job_cluster import job_cluster
from tests.support.integration.run_helpers import ROOT
from tests.support.network_guard import RAY_IS_MOCKED, guarded, recorded

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("jobs")]


def test_head_contacts_no_other_machine_and_its_job_server_works(tmp_path, monkeypatch):
    from ray.job_submission import JobSubmissionClient

    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    with job_cluster(1, env=guarded(tmp_path, {"PYTHONPATH": str(ROOT)})) as cluster:
        token = (cluster.folder / "token").read_text()
        client = JobSubmissionClient(cluster.url, headers={"Authorization": f"Bearer {token}"})
        job = client.submit_job(entrypoint=f"{sys.executable} -c pass")
        while not (status := client.get_job_status(job)).is_terminal():
            time.sleep(0.5)
    assert status == "SUCCEEDED"
    assert recorded(tmp_path) == {RAY_IS_MOCKED}
