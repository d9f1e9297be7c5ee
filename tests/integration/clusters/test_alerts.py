"""A real Prometheus scrapes a submitted run and evaluates the shipped alert rules."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from contextlib import contextmanager, suppress
from urllib.parse import quote
from urllib.request import urlopen

import pytest
import yaml

from quorum.bench.gpu.ray_nodes import free_port
from quorum.orchestration.records.run_dir import read_info
from tests.support.integration.job_cluster import job_cluster, repository
from tests.support.integration.run_helpers import ROOT, SIMULATED

pytestmark = [
    *(pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("jobs")),
    pytest.mark.skipif(shutil.which("prometheus") is None, reason="Prometheus is not installed"),
]
# The fake engine's answers may raise the collapse alert.
NO_STALL = 'absent(ALERTS{alertname=~"QuorumRunStalled|QuorumRunFailed"})'


@contextmanager
def prometheus(cluster, folder):
    """Start Prometheus with shorter alert delays. Yield a function that waits until a query has a result."""
    rules = (ROOT / "configs/cluster/prometheus-alerts.yaml").read_text()
    (folder / "rules.yaml").write_text(rules.replace("for: 5m", "for: 5s"))
    scrape = {
        "job_name": "ray",
        "authorization": {"credentials_file": cluster.env["RAY_AUTH_TOKEN_PATH"]},
        "file_sd_configs": [{"files": [str(cluster.folder / "n0/prom_metrics_service_discovery.json")]}],
    }
    intervals = {"scrape_interval": "3s", "evaluation_interval": "1s"}
    settings = {"global": intervals, "rule_files": ["rules.yaml"], "scrape_configs": [scrape]}
    (folder / "prometheus.yml").write_text(yaml.safe_dump(settings))
    address = f"127.0.0.1:{free_port()}"

    def wait_for(query):
        deadline = time.monotonic() + 240
        while time.monotonic() < deadline:
            with suppress(OSError), urlopen(f"http://{address}/api/v1/query?query={quote(query)}", timeout=30) as reply:
                if json.load(reply)["data"]["result"]:
                    return
            time.sleep(0.5)
        pytest.fail(f"No result for {query}\n{cluster.quorum('logs', 'a').output[-3000:]}")

    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    with subprocess.Popen(["prometheus", *options, "--log.level=warn"], cwd=folder) as server:
        try:
            yield wait_for
        finally:
            server.kill()


def test_stall_alert_fires_for_a_frozen_driver_but_not_for_a_stopped_run(tmp_path):
    run, upload = tmp_path / "a", f"--working-dir={repository()}"
    words = [f"run.dir={run}", f"model.path={ROOT / 'data/demo/base'}", "run.num_steps=1000", "report.audit=false"]
    words += [*SIMULATED, "rollout.num_samplers=1", "rollout.prompts_per_step=2", "checkpoint.every_steps=1"]
    with (
        job_cluster(4, env={"RAY_worker_niceness": "0", "RAY_metrics_report_interval_ms": "4000"}) as cluster,
        prometheus(cluster, tmp_path) as wait_for,
    ):
        done = cluster.quorum("submit", "demo", *words, upload, "--no-wait")
        assert done.code == 0, done.output
        wait_for('quorum:last_state{run="a", state="running"}')
        for gauge in ("total_steps == 1000", "time_left_seconds > 0", "checkpoint_age_seconds", "vote_agreement_mean"):
            wait_for(f"ray_quorum_{gauge}")

        driver = read_info(run).driver_pid
        os.kill(driver, signal.SIGSTOP)
        wait_for('ALERTS{alertname="QuorumRunStalled", alertstate="firing", run="a"}')

        os.kill(driver, signal.SIGKILL)
        wait_for('ray_quorum_restarts == 1 and ignoring (state) ray_quorum_run_state{state="running"} == 1')
        wait_for(NO_STALL)

        assert cluster.quorum("stop", "a").code == 0
        wait_for("absent_over_time(ray_quorum_run_state[10s])")
        wait_for('quorum:last_state{state="interrupted"} and on () ' + NO_STALL)
