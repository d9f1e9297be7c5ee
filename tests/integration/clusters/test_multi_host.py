"""Runs on separate hosts survive drained and unreachable nodes."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from quorum.configs.schema import ModelSection
from quorum.data.model_files import require_hub
from quorum.errors import DataError
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.orchestration.records.jsonl import read_rows
from quorum.telemetry import RAY_START_ENVIRONMENT
from tests.support.integration.hosts import Host, Network, child_of, network, why_unavailable
from tests.support.integration.run_helpers import ROOT, history, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1800)]

PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS, PROMPTS, COMPLETIONS = 4, 4, 4
RECOVERY_SECONDS = 90.0
"""The longest that a lost host may delay a run. Ray takes about a minute to declare a silent node dead."""
WAIT_SECONDS = 600.0
PORT, JOB_SERVER = 6379, "http://127.0.0.1:8265"
LIST_ACTORS = """
import json, sys, ray
from ray._private.state import actors
ray.init(address=sys.argv[1], log_to_driver=False)
hosts = {node["NodeID"]: node["NodeManagerHostname"] for node in ray.nodes()}
found = [(one["Name"], hosts[one["Address"]["NodeID"]]) for one in actors().values() if one["Name"] and one["Pid"]]
with open("actors.json", "w") as file:
    json.dump(found, file)
"""
"""Writes the host of every named actor, dead or alive, to actors.json."""


@dataclass
class HostCluster:
    """A Ray cluster with one node on each test host, and the job that runs on it."""

    folder: Path
    network: Network
    hosts: dict[str, Host] = field(default_factory=dict)
    job: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"{self.hosts['head'].address}:{PORT}"

    def add_node(self, name: str, role: str, num_cpus: int) -> None:
        """Create a host and start Ray on it. The first one must be the head."""
        host = self.hosts[name] = self.network.add_host(name)
        where = ["--head", f"--port={PORT}"] if role == "head" else [f"--address={self.address}"]
        options = [f"--node-ip-address={host.address}", f"--num-cpus={num_cpus}", f"--labels=quorum-role={role}"]
        node = host.start("ray", "start", "--block", *where, *options, f"--object-store-memory={200 << 20}")
        self.wait_until(lambda: "Ray runtime started" in host.output or node.poll() is not None, f"Ray on {name}")
        assert node.poll() is None, host.output[-4000:]

    def drain(self, name: str) -> None:
        """Send SIGTERM to a host's `ray start --block`, as Kubernetes does when it deletes a pod."""
        os.kill(child_of(self.hosts[name].processes[0].pid), signal.SIGTERM)

    def actor_hosts(self) -> list[list[str]]:
        """Return [actor name, host name] for every named actor so far. A restarted rank repeats its name."""
        head = self.hosts["head"]
        assert head.start("python", "-c", LIST_ACTORS, self.address).wait(timeout=WAIT_SECONDS) == 0, head.output
        return list(json.loads((self.folder / "actors.json").read_text()))

    def wait_until(self, is_done: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while not is_done():
            is_running = self.job is None or self.job.poll() is None
            assert is_running and time.monotonic() < deadline, f"missing: {what}\n{self.hosts['head'].output[-4000:]}"
            time.sleep(0.2)

    def wait_for_log(self, text: str) -> None:
        self.wait_until(lambda: text in (self.folder / "run/run.log").read_text(), text)

    def run_until_update(self, step: int) -> None:
        """Allow all updates before that of `step`, and wait until the learner pauses there."""
        for earlier in range(step):
            (self.folder / f"open-{earlier}").touch()
        self.wait_until((self.folder / f"reached-{step}").exists, f"the update of step {step}")


@pytest.fixture
def cluster(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[HostCluster]:
    if why := why_unavailable(tmp_path_factory.mktemp("trial")):
        pytest.skip(why)
    env = {name: value for name, value in os.environ.items() if not name.startswith("RAY_") and name != "TMPDIR"} | {
        "HOME": str(tmp_path),
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        "PYTHONPATH": str(ROOT),
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": os.urandom(16).hex(),
        **RAY_START_ENVIRONMENT,
        "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "1800",
        "UPDATE_GATE": str(tmp_path),
    }
    with network(tmp_path, env) as hosts:
        yield HostCluster(tmp_path, hosts)


@pytest.fixture(params=["miniature", "pretrained"])
def task(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The preset and overrides that name the model and the prompts."""
    if request.param == "miniature":
        return ["demo", "evaluation.data=[]"]
    from huggingface_hub import snapshot_download

    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    try:
        require_hub(ModelSection(path=PRETRAINED))
    except DataError as error:
        pytest.skip(str(error))
    # The hosts cannot reach the Hub, so they read the model from the shared folder.
    model = shutil.copytree(
        snapshot_download(PRETRAINED, allow_patterns=["*.json", "*.safetensors"]), tmp_path / "base"
    )
    prompts = tmp_path / "sums.jsonl"
    prompts.write_text("".join(json.dumps({"prompt": f"What is {n + 2} + 2?"}) + "\n" for n in range(STEPS * PROMPTS)))
    short = ["data.max_prompt_tokens=64", "rollout.max_completion_tokens=32"]
    return [f"model.path={model}", f"data.train.0.path={prompts}", "evaluation.data=[]", *short]


def train_arguments(task: list[str], run: Path, num_samplers: int) -> list[str]:
    return [
        "train",
        *task,
        f"run.dir={run}",
        f"run.num_steps={STEPS}",
        "run.plugins=[tests.support.integration.update_gate]",  # Importing it here would register it for all tests.
        f"rollout.num_samplers={num_samplers}",
        f"rollout.prompts_per_step={PROMPTS}",
        f"rollout.completions_per_prompt={COMPLETIONS}",
        # A sampler's batch is always one group, so rounding does not depend on how groups are distributed.
        f"rollout.dispatch.max_completions_per_sampler={COMPLETIONS}",
        "rollout.dtype=float32",
        "voting.elect.tie=first",
        "learner={algorithm: gated, num_ranks: 1, precision: float32}",
        "cluster={device: cpu, cpus_per_sampler: 1, cpus_per_rank: 1, kv_cache_gib: 0.25}",
        "checkpoint.every_steps=0",
        "report={tensorboard: false, audit: false}",
    ]


def test_job_survives_drained_and_unreachable_hosts(cluster: HostCluster, task: list[str], tmp_path: Path) -> None:
    cluster.add_node("head", "head", 2)  # The head has CPUs, so only the labels keep workers away from it.
    cluster.add_node("learner", "learner", 1)
    cluster.add_node("voter", "voter", 1)
    for name in ("first", "second"):
        cluster.add_node(name, "sampler", 1)
    (tmp_path / "upload").mkdir()
    (tmp_path / "upload/notes.txt").write_text("The job's working directory.\n")
    labels = [f"cluster.{role}_labels.quorum-role={role}" for role in ("sampler", "learner", "voter")]
    command = ["python", "-m", "quorum", *train_arguments(task, tmp_path / "run", num_samplers=2), *labels]
    submit = ["ray", "job", "submit", f"--address={JOB_SERVER}", "--working-dir=upload", "--"]
    cluster.job = cluster.hosts["head"].start(*submit, *command)

    cluster.run_until_update(1)
    cluster.add_node("spare", "sampler", 2)
    cluster.drain("first")
    cluster.wait_for_log("is waiting for the current weights")  # The paused learner sends them after its update.
    assert "has left" not in (tmp_path / "run/run.log").read_text()

    cluster.run_until_update(2)
    cluster.wait_for_log("has left")
    cluster.network.cut_off(cluster.hosts["second"])
    cluster.add_node("standby", "learner", 1)
    cluster.drain("learner")
    cluster.wait_until(lambda: "received SIGTERM" in cluster.hosts["learner"].output, "the learner's drain")

    cluster.run_until_update(3)
    assert checkpoint_steps(tmp_path / "run") == [3], "only the drain can have caused this checkpoint"
    cluster.hosts["learner"].power_off()
    (tmp_path / "open-3").touch()
    assert cluster.job.wait(timeout=WAIT_SECONDS) == 0, cluster.hosts["head"].output[-4000:]

    updates = [row for row in read_rows(tmp_path / "run/metrics.jsonl") if "learn/num_updates" in row]
    assert [(row["step"], row["learn/num_updates"]) for row in updates] == [(step, 1) for step in range(STEPS)]
    assert [row["incarnation"] for row in updates] == [0, 0, 0, 1]
    lost = re.findall(r"sampler \S+ is lost", (tmp_path / "run/run.log").read_text())
    assert len(lost) == 1, "only the unreachable sampler counts as a failure"

    actors = cluster.actor_hosts()
    hosts = {kind: {host for name, host in actors if kind in name} for kind in ("sampler", "rank", "voter")}
    assert hosts == {"sampler": {"first", "second", "spare"}, "rank": {"learner", "standby"}, "voter": {"voter"}}

    for host in cluster.hosts.values():
        host.power_off()
    local = quorum(*train_arguments(task, tmp_path / "local", num_samplers=1))
    assert local.code == 0, local.output[-3000:]
    assert history(tmp_path / "run") == history(tmp_path / "local")


def test_lost_host_costs_about_a_minute_whenever_it_is_lost(cluster: HostCluster, tmp_path, record_property) -> None:
    cluster.add_node("head", "head", 2)
    for name in ("update", "joining", "transfer", "survivor"):
        cluster.add_node(name, "sampler", 1)
    plugins = "run.plugins=[tests.support.integration.update_gate,tests.support.integration.transfer_gate]"
    labels = [f"cluster.{role}_labels.quorum-role=head" for role in ("learner", "voter")]
    labels.append("cluster.sampler_labels.quorum-role=sampler")
    words = train_arguments(["demo", "evaluation.data=[]"], tmp_path / "run", num_samplers=4)
    words += [plugins, *labels, f"cluster.address={cluster.address}", "run.num_steps=5", "sync.bucket_mib=1"]
    cluster.job = cluster.hosts["head"].start("python", "-m", "quorum", *words)
    seconds = {}

    def cut_off_and_continue(name: str, gate: str, next_step: int) -> None:
        cluster.network.cut_off(cluster.hosts[name])
        began = time.monotonic()
        (tmp_path / f"open-{gate}").touch()
        cluster.run_until_update(next_step)  # The next step has then generated its groups too.
        seconds[name] = round(time.monotonic() - began)

    cluster.run_until_update(1)
    cut_off_and_continue("update", "1", next_step=2)
    cut_off_and_continue("joining", "2", next_step=3)  # After a loss, the next transfer forms new process groups.
    (tmp_path / "hold-transfer").touch()
    (tmp_path / "open-3").touch()
    cluster.wait_until((tmp_path / "reached-transfer").exists, "the transfer's second bucket")
    cut_off_and_continue("transfer", "transfer", next_step=4)
    (tmp_path / "open-4").touch()
    assert cluster.job.wait(timeout=WAIT_SECONDS) == 0, cluster.hosts["head"].output[-4000:]

    record_property("seconds_to_next_update", seconds)
    assert max(seconds.values()) < RECOVERY_SECONDS, seconds
    log = (tmp_path / "run/run.log").read_text()
    assert len(re.findall(r"sampler \S+ is lost", log)) == 3, log
    assert "deadlines.sync_seconds" not in log
