"""The telemetry opt-outs, the launcher of Ray's dashboard, and the guard that tests use to detect requests."""

import os
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from quorum.telemetry import OPT_OUTS, RAY_START_ENVIRONMENT, _through_launcher, disable_in_ray
from tests.support.network_guard import guarded, outside_host, recorded

ROOT = Path(__file__).parents[3]
TCP, UDP = SimpleNamespace(type=socket.SOCK_STREAM), SimpleNamespace(type=socket.SOCK_DGRAM)


def python(*words: str, env: dict[str, str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, *words], env=env, cwd=ROOT, capture_output=True, text=True, timeout=60)


def test_importing_quorum_opts_out_unless_the_user_has_chosen():
    env = {name: value for name, value in os.environ.items() if name not in OPT_OUTS}
    code = "import os, quorum; print(os.environ['HF_HUB_DISABLE_TELEMETRY'], os.environ['RAY_USAGE_STATS_ENABLED'])"
    assert python("-c", code, env=env).stdout.split() == ["1", "0"]
    assert python("-c", code, env=env | {"RAY_USAGE_STATS_ENABLED": "1"}).stdout.split() == ["1", "1"]


def test_only_the_dashboard_is_changed_and_only_while_usage_statistics_are_off(monkeypatch):
    services = SimpleNamespace(start_ray_process=lambda command, kind: command)
    monkeypatch.setitem(sys.modules, "ray._private", SimpleNamespace(services=services))
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    disable_in_ray()
    patched = services.start_ray_process
    disable_in_ray()
    assert services.start_ray_process is patched
    dashboard, raylet = ["python", "/ray/dashboard/dashboard.py", "--port=1"], ["raylet", "--agent=dashboard.py"]
    assert patched(dashboard, "dashboard") == _through_launcher(dashboard) != dashboard
    assert patched(raylet, kind="raylet") == raylet
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "1")
    assert patched(dashboard, "dashboard") == dashboard


def test_a_ray_version_without_the_private_names_starts_unchanged(monkeypatch, tmp_path):
    services = SimpleNamespace()
    monkeypatch.setitem(sys.modules, "ray._private", SimpleNamespace(services=services))
    disable_in_ray()
    assert vars(services) == {}
    (tmp_path / "ray.py").touch()
    (tmp_path / "dashboard.py").write_text("import sys; print(__name__, *sys.argv)")
    _, *words = _through_launcher(["python", str(tmp_path / "dashboard.py"), "--port=1"])
    assert python(*words, env=dict(os.environ)).stdout == f"__main__ {tmp_path}/dashboard.py --port=1\n"


def test_cluster_files_and_guide_give_ray_start_the_hook():
    [(name, hook)] = RAY_START_ENVIRONMENT.items()
    assert hook == f"{disable_in_ray.__module__}.{disable_in_ray.__name__}"
    assert f'export {name}="${{{name}:-{hook}}}"' in (ROOT / "configs/cluster/slurm.sh").read_text()
    assert f"export {name}={hook}" in (ROOT / "docs/how-to/use-a-cluster.md").read_text()
    for file in ("kuberay-cluster.yaml", "kuberay-job.yaml"):
        spec = yaml.safe_load((ROOT / "configs/cluster" / file).read_text())["spec"]
        [head] = spec.get("rayClusterSpec", spec)["headGroupSpec"]["template"]["spec"]["containers"]
        assert {"name": name, "value": hook} in head["env"]


@pytest.mark.parametrize(
    ("event", "args", "host"),
    [
        ("socket.getaddrinfo", (b"stats.invalid", 443), "stats.invalid"),
        ("socket.connect", (TCP, ("192.0.2.200", 80)), "192.0.2.200"),
        ("socket.sendto", (UDP, ("192.0.2.200", 53)), "192.0.2.200"),
        ("socket.connect", (UDP, ("192.0.2.200", 53)), None),
        ("socket.connect", (TCP, ("127.0.0.1", 80)), None),
        ("socket.connect", (TCP, "/tmp/socket"), None),
    ],
)
def test_guard_tells_other_machines_from_this_one(event, args, host):
    pytest.importorskip("psutil")
    assert outside_host(event, args) == host


def test_guard_records_and_refuses_in_a_child_process(tmp_path):
    """The child only raises the audit event, and looks nothing up."""
    code = "import sys; sys.audit('socket.gethostbyname', 'stats.invalid')"
    assert "ConnectionRefusedError" in python("-c", code, env=guarded(tmp_path, os.environ)).stderr
    assert recorded(tmp_path) == {"socket.gethostbyname stats.invalid"}
