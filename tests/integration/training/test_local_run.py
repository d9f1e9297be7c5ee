"""A local run listens on loopback only, starts few workers, and needs no Hub once it has its model."""

from __future__ import annotations

import ipaddress
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from tests.support.integration.run_helpers import ROOT, RUN_SECONDS, quorum
from tests.support.own_hub import NAME, own_hub

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]

SMALL = (
    "run.num_steps=3",
    "run.plugins=[tests.support.integration.update_gate]",
    "learner.algorithm=gated",
    "rollout.num_samplers=1",
    "rollout.prompts_per_step=4",
    "rollout.completions_per_prompt=4",
    "evaluation.data=[]",
    "cluster.device=cpu",
)
TRAIN = """
import sys, ray, quorum
if __name__ == "__main__":
    quorum.train("demo", overrides=sys.argv[1:])
"""
"""A user's program that has imported Ray before Quorum could set any environment variable."""
COUNT_WORKERS = """
import multiprocessing, pathlib, time
multiprocessing.cpu_count = lambda: 16
from quorum.orchestration.cluster import cluster
from quorum.rollout import watchdog
cluster.start_ray(watchdog.new_mark("run"), num_cpus=cluster.LOCAL_SPARE_CPUS, object_store_memory=1 << 27)
import ray
ray.get(ray.remote(lambda: 0).remote(), timeout=120)
time.sleep(5)
print(len(list(pathlib.Path(cluster._own_node().get_logs_dir_path()).glob("python-core-worker-*"))))
ray.shutdown()
"""


class GatedRun:
    """A run that pauses before each update, and the sockets on which its processes have listened."""

    def __init__(self, folder: Path, process: subprocess.Popen[bytes]) -> None:
        self.folder, self.process = folder, process
        self.listeners: set[tuple[str, str]] = set()

    def processes(self) -> list[psutil.Process]:
        driver = psutil.Process(self.process.pid)
        return [driver, *driver.children(recursive=True)]

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + RUN_SECONDS
        while not is_done():
            assert self.process.returncode is None and time.monotonic() < deadline, self.output
            for process in self.processes():
                with suppress(psutil.Error):
                    listening = [one for one in process.net_connections("tcp") if one.status == psutil.CONN_LISTEN]
                    is_spawned = "spawn_main" in " ".join(process.cmdline())  # It cannot always set its title.
                    name = "VLLM" if is_spawned else process.name()
                    self.listeners |= {(name, one.laddr.ip) for one in listening}
            time.sleep(0.02)  # A single vLLM worker listens only briefly.
            self.process.poll()

    def run_until_update(self, step: int) -> None:
        for earlier in range(step):
            (self.folder / f"open-{earlier}").touch()
        self.wait_until((self.folder / f"reached-{step}").exists)

    def finish(self) -> None:
        self.run_until_update(2)
        (self.folder / "open-2").touch()
        self.wait_until(lambda: self.process.returncode is not None)
        assert self.process.returncode == 0, self.output

    @property
    def output(self) -> str:
        return (self.folder / "output.log").read_text()[-4000:]


@contextmanager
def gated_run(folder: Path, overrides: Sequence[str], env: Mapping[str, str]) -> Iterator[GatedRun]:
    command = [sys.executable, "-c", TRAIN, f"run.dir={folder / 'run'}", *SMALL, *overrides]
    environment = {**os.environ, **env, "UPDATE_GATE": str(folder), "PYTHONPATH": str(ROOT)}
    with (folder / "output.log").open("wb") as log:
        process = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=log, stderr=log)
    try:
        yield GatedRun(folder, process)
    finally:
        process.kill()  # The run's watchdog ends the other processes.
        process.wait(timeout=60)


def is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.removeprefix("::ffff:")).is_loopback


@pytest.mark.parametrize("num_workers", [1, 2])
def test_run_listens_on_loopback_only_and_can_still_be_scaled(tmp_path: Path, num_workers: int) -> None:
    with gated_run(tmp_path, [f"rollout.tensor_parallel_size={num_workers}"], {}) as run:
        run.run_until_update(1)
        scaled = quorum("scale", str(tmp_path / "run"), "--samplers", "1", timeout=120)
        run.finish()
    assert [listener for listener in run.listeners if not is_loopback(listener[1])] == []
    names = " ".join(name for name, _ in run.listeners)
    assert all(name in names for name in ("gcs_server", "raylet", "ray::Rank", "ray::Sampler", "VLLM")), names
    assert scaled.code == 0, scaled.output


def test_ray_starts_no_worker_per_core_of_the_host() -> None:
    done = subprocess.run([sys.executable, "-c", COUNT_WORKERS], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    assert 1 <= int(done.stdout.split()[-1]) <= 2


def test_downloaded_model_trains_and_resumes_while_the_hub_fails(tmp_path: Path) -> None:
    overrides = (f"model.path={NAME}", "learner.num_ranks=1", "learner.lora.rank=4", "sync.lora=adapters")
    home, folder = tmp_path / "home", tmp_path / "run"
    with own_hub(ROOT / "data/demo/base") as hub:
        with gated_run(tmp_path, overrides, hub.environment(home)) as run:
            run.wait_until(lambda: (folder / "run.log").exists() and any(home.glob("hub/*/snapshots/*/*.safetensors")))
            hub.status, num_requests = 503, len(hub.requests)
            run.run_until_update(1)
            [sampler, *_] = [process for process in run.processes() if process.name().startswith("ray::Sampler")]
            sampler.send_signal(signal.SIGKILL)
            run.finish()  # Only a replacement can generate the last step.
        assert "sampler sampler-0 is lost" in (folder / "run.log").read_text()
        assert hub.requests[num_requests:] == []

        hub.status = 429
        resumed = quorum("train", "--resume", str(folder), "run.num_steps=4", env=os.environ | hub.environment(home))
        assert resumed.code == 0, resumed.output[-4000:]
        assert hub.requests[num_requests:] == [f"/api/models/{NAME}"], "the driver tests the Hub once"

    adapter = json.loads((folder / "model/adapter/adapter_config.json").read_text())
    assert adapter["base_model_name_or_path"] == NAME
    assert f"base_model: {NAME}" in (folder / "model/README.md").read_text()
    files = [file for file in (folder / "model").rglob("*") if file.is_file()]
    assert [file.name for file in files if str(home).encode() in file.read_bytes()] == []
