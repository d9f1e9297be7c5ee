"""Tests of the commands that reuse a run's cluster address after the cluster has ended."""

import socket

import pytest

from quorum.cli.train import _job_overrides
from quorum.offline.evaluate_model import config_for
from quorum.offline.replay import replay_config
from quorum.orchestration.cluster import resources
from quorum.orchestration.driver import export_model
from quorum.utils.ray_job import JOB_CONFIG
from tests.support.kinds import others
from tests.support.resolving import config_of_run
from tests.support.settings_logs import create_run


@pytest.fixture
def head():
    """Yield a port that refuses connections until the test calls `listen`."""
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        yield port


@pytest.fixture
def address(head, monkeypatch):
    address = f"127.0.0.1:{head.getsockname()[1]}"
    monkeypatch.setenv("RAY_ADDRESS", address)
    return address


def start(folder, address, *overrides):
    words = [f"run.dir={folder / 'run'}", f"cluster.address={address}", *overrides]
    create_run("demo", words)
    return folder / "run"


def addresses(run, *overrides):
    configs = [replay_config(run, overrides)[0]]
    configs.append(
        config_for(model="./m", data="p.csv", out=run / "e", preset=run / "config.yaml", overrides=overrides)
    )
    return {config.cluster.address for config in configs}


@pytest.mark.parametrize("is_auto", [True, *others(False)])
def test_only_a_stored_address_without_a_cluster_is_replaced(tmp_path, head, address, is_auto, caplog):
    stored = "auto" if is_auto else address
    run = start(tmp_path, stored, "cluster.device=cpu")
    assert addresses(run) == {"local"} and "uses this machine" in caplog.text
    assert config_of_run(None, [], run)[0].cluster.address == stored, "a resume waits for its cluster"
    assert addresses(run, f"cluster.address={stored}") == {stored}
    head.listen()
    assert addresses(run) == {stored}


def test_the_job_servers_address_does_not_count_as_the_cluster(tmp_path, head, address, monkeypatch):
    head.listen()
    monkeypatch.setenv("RAY_ADDRESS", f"http://{address}")
    assert addresses(start(tmp_path, "auto", "cluster.device=cpu")) == {"local"}


@pytest.mark.slow
def test_job_uses_its_own_cluster_if_the_stored_one_has_ended(tmp_path, head, address, monkeypatch):
    run = start(tmp_path, address, "cluster.device=cpu")
    monkeypatch.setenv(JOB_CONFIG, "{}")
    assert addresses(run) == {"auto"}
    head.listen()
    assert addresses(run, *_job_overrides(str(run), has_config=False)) == {address}


@pytest.mark.parametrize(
    ("num_gpus", "overrides", "layout"),
    [
        (0, [], "1 on cpu"),
        (0, ["learner.num_ranks=2"], "2 on cpu"),
        (8, ["cluster.device=cpu"], "1 on cpu"),
        (2, [], "1 on cpu"),
        (8, [], "8 on cuda"),
    ],
)
def test_export_of_a_gpu_run_fits_this_machine(tmp_path, address, monkeypatch, num_gpus, overrides, layout):
    def report_plan(config, purpose, trains):
        plan = resources.make_plan(config, with_samplers=False, with_voters=False)
        raise InterruptedError(f"{config.cluster.address}: {plan.num_ranks} on {plan.device}")

    run = start(tmp_path, "auto", "cluster.device=cuda", "learner.num_ranks=8")
    monkeypatch.setattr(resources, "_num_local_gpus", lambda: num_gpus)
    monkeypatch.setattr(export_model, "latest_checkpoint", lambda path: (path, None))
    monkeypatch.setattr(export_model, "reserve_learner_only", report_plan)
    with pytest.raises(InterruptedError, match=f"local: {layout}"):
        export_model.export(str(run), tmp_path / "out", overrides=overrides)
