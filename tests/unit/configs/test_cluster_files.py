"""The shipped cluster files: the KubeRay manifests, the Slurm script and the documented commands that use them.

KubeRay's published schema embeds the whole Kubernetes pod template and is about a megabyte. The schemas here list only
the fields in use, taken from raycluster_types.go and rayjob_types.go. They reject unknown fields, which an API server
would drop or refuse. The Slurm script runs against fake Slurm and Ray commands.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import jsonschema
import pytest
import yaml

from quorum.configs.load import load_config
from quorum.configs.trust import EVERYTHING, TRUSTED
from quorum.orchestration.jobs.client import NAME, RUN, STOP_SPARE_SECONDS
from quorum.orchestration.jobs.submissions import STOP_DEADLINES

FOLDER = Path(__file__).parents[3] / "configs" / "cluster"
SLURM = FOLDER / "slurm.sh"
SECONDS = 60
DRAIN = "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"


TEXT, COUNT = {"type": "string"}, {"type": "integer", "minimum": 0}
TEXTS = {"type": "object", "additionalProperties": TEXT}
AMOUNTS = {"type": "object", "additionalProperties": {"type": ["string", "integer"]}}


def closed(texts="", counts="", required="", **others):
    """Return the schema of a mapping that allows only the given fields."""
    properties = dict.fromkeys(texts.split(), TEXT) | dict.fromkeys(counts.split(), COUNT) | others
    return {"type": "object", "properties": properties, "required": required.split(), "additionalProperties": False}


def many(item):
    return {"type": "array", "items": item}


CONTAINER = closed(
    "name image",
    required="name image",
    env=many(closed("name value", required="name value")),
    lifecycle=closed(preStop=closed(exec=closed(command=many(TEXT)))),
    envFrom=many(closed(secretRef={"type": "object", "required": ["name"]})),
    ports=many(closed(counts="containerPort", name={**TEXT, "maxLength": 15})),
    resources=closed(limits=AMOUNTS, requests=AMOUNTS, required="limits requests"),
    volumeMounts=many(closed("name mountPath", required="name mountPath")),
)
POD = closed(counts="terminationGracePeriodSeconds", containers=many(CONTAINER), volumes={"type": "array"})
GROUP = {"rayStartParams": TEXTS, "template": closed(metadata=closed(annotations=TEXTS), spec=POD)}
WORKERS = closed(
    "groupName",
    "replicas minReplicas maxReplicas",
    "groupName minReplicas maxReplicas rayStartParams template",
    labels=TEXTS,
    **GROUP,
)
CLUSTER = closed(
    "rayVersion",
    required="headGroupSpec",
    authOptions=closed(mode={"enum": ["token", "disabled"]}),
    enableInTreeAutoscaling={"type": "boolean"},
    autoscalerOptions=closed(
        counts="idleTimeoutSeconds",
        version={"enum": ["v1", "v2"]},
        upscalingMode={"enum": ["Default", "Aggressive", "Conservative"]},
    ),
    headGroupSpec=closed(required="rayStartParams template", **GROUP),
    workerGroupSpecs=many(WORKERS),
)
JOB = closed(
    "entrypoint runtimeEnvYAML",
    "ttlSecondsAfterFinished backoffLimit",
    "entrypoint rayClusterSpec",
    metadata=TEXTS,
    submissionMode={"enum": ["K8sJobMode", "HTTPMode", "InteractiveMode", "SidecarMode"]},
    shutdownAfterJobFinishes={"type": "boolean"},
    rayClusterSpec=CLUSTER,
)


def manifest(name):
    """Return the last YAML document of a manifest file."""
    return list(yaml.safe_load_all((FOLDER / name).read_text()))[-1]


def clusters():
    return [manifest("kuberay-cluster.yaml")["spec"], manifest("kuberay-job.yaml")["spec"]["rayClusterSpec"]]


@pytest.mark.parametrize(
    ("name", "kind", "schema"), [("kuberay-cluster.yaml", "RayCluster", CLUSTER), ("kuberay-job.yaml", "RayJob", JOB)]
)
def test_manifests_have_the_fields_of_kuberay_and_no_others(name, kind, schema):
    document = manifest(name)
    assert (document["apiVersion"], document["kind"]) == ("ray.io/v1", kind)
    jsonschema.validate(document["spec"], schema)
    document["spec"]["worker_groups"] = []
    with pytest.raises(jsonschema.ValidationError, match="worker_groups"):
        jsonschema.validate(document["spec"], schema)


@pytest.mark.parametrize("spec", clusters())
def test_worker_groups_have_consistent_limits_mounts_and_token_auth(spec):
    assert spec["authOptions"] == {"mode": "token"} and spec["enableInTreeAutoscaling"] is True
    groups = {group["groupName"]: group for group in spec["workerGroupSpecs"]}
    for group in groups.values():
        assert group["minReplicas"] <= group["replicas"] <= group["maxReplicas"]
        assert group["minReplicas"] < group["maxReplicas"]
    for group in [spec["headGroupSpec"], *groups.values()]:
        pod = group["template"]["spec"]
        (container,) = pod["containers"]
        assert container["resources"]["limits"] == container["resources"]["requests"]
        assert {mount["name"] for mount in container["volumeMounts"]} == {volume["name"] for volume in pod["volumes"]}
        assert container["resources"]["limits"].get("nvidia.com/gpu", 8) == 8, "a GPU pod fills its node"
        values = {variable["name"]: variable["value"] for variable in container["env"]}
        assert values.pop("RAY_worker_niceness") == "0"
        assert values.keys() <= {DRAIN, "RAY_START_HOOK"}, "secrets must come from a Secret through envFrom"


@pytest.mark.parametrize("spec", clusters())
def test_head_and_learner_grace_periods_allow_a_checkpoint(spec):
    """Kubernetes waits for Ray's drain, which waits for the run. The head's hook asks the run to stop."""
    from quorum.orchestration.jobs import prestop

    ray_constants = pytest.importorskip("ray._private.ray_constants")
    assert hasattr(ray_constants, DRAIN)
    deadlines = load_config("srt", []).deadlines
    needed = sum(getattr(deadlines, name) for name in STOP_DEADLINES) + STOP_SPARE_SECONDS
    assert spec["headGroupSpec"]["rayStartParams"]["num-cpus"] == "0"
    for group in (spec["headGroupSpec"], spec["workerGroupSpecs"][0]):
        pod = group["template"]["spec"]
        (variable,) = (one for one in pod["containers"][0]["env"] if one["name"] == DRAIN)
        assert needed <= int(variable["value"]) < pod["terminationGracePeriodSeconds"]
    (head,) = spec["headGroupSpec"]["template"]["spec"]["containers"]
    assert head["lifecycle"]["preStop"]["exec"]["command"] == ["python", "-m", prestop.__name__]


def test_rayjob_uses_http_mode_and_carries_the_run_name():
    spec = manifest("kuberay-job.yaml")["spec"]
    assert spec["submissionMode"] == "HTTPMode"
    assert spec["metadata"] == {NAME: "my-run", RUN: "/shared/runs/my-run"}
    assert f"--run {spec['metadata'][RUN]} " in spec["entrypoint"]
    variables = yaml.safe_load(spec["runtimeEnvYAML"])["env_vars"]
    assert variables[TRUSTED] == EVERYTHING and all(isinstance(value, str) for value in variables.values())


def test_the_job_resumes_a_run_on_shared_storage_and_its_entry_point_parses():
    from quorum.orchestration.jobs import supervisor

    spec = manifest("kuberay-job.yaml")["spec"]
    words = spec["entrypoint"].split()
    assert words[:4] == ["exec", "python", "-m", "quorum.orchestration.jobs.supervisor"]
    told: list[tuple[Any, ...]] = []

    class Told(supervisor.Supervisor):
        def drive(self, arguments, *, resume=False, again=False):
            told.append((str(self._run), self._retries, list(arguments), resume))
            return 0

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(supervisor, "Supervisor", Told)
        patch.setattr(supervisor.signal, "pthread_sigmask", lambda *arguments: None)
        patch.setattr(supervisor, "ctypes", Mock())  # The test process must not adopt orphans.
        supervisor.main(words[4:])
    ((run, retries, arguments, resume),) = told
    assert resume and retries > 0 and f"run.dir={run}" in arguments and "cluster.address=auto" in arguments
    assert (
        run.startswith("/shared/") and "RAY_JOB_STOP_WAIT_TIME_S" in yaml.safe_load(spec["runtimeEnvYAML"])["env_vars"]
    )


def resolver(routes):
    """Return code that replaces the network. `routes` maps a node to the head's address on the way to that node."""
    return (
        "import socket, quorum.host.machine as machine\n"
        "def resolve(name):\n"
        f"    if name not in {routes!r}: raise socket.gaierror\n"
        "    return name\n"
        f"socket.gethostbyname, machine.own_address = resolve, {routes!r}.get"
    )


@pytest.fixture
def stand_ins(tmp_path):
    """Return an environment whose PATH has fake Slurm, Ray and quorum commands that record their arguments."""
    tools = tmp_path / "bin"
    tools.mkdir()
    log = tmp_path / "calls"
    record = f'#!/bin/bash\necho "$(basename "$0") $*" >> {log}\n'
    scripts = {
        "scontrol": record + f"[[ $2 == hostnames ]] && tr , '\\n' <<< $3 || cat {tmp_path}/job\n",
        "df": "#!/bin/bash\n[[ $2 != /shared* ]]\n",
        "sleep": "#!/bin/bash\nexec /bin/sleep 0.1\n",
        # Reports the number of started nodes as alive, up to the limit in the file `nodes`.
        "python": f"#!/bin/bash\nstarted=$(grep -c 'ray start' {log})\necho joined $started >> {log}\n"
        f"most=$(< {tmp_path}/nodes)\n"
        "echo $((started < most ? started : most))\n",
        "srun": record
        + f'echo "${{SRUN_CPUS_PER_TASK:-none}}" >> {tmp_path}/cpus; umask >> {tmp_path}/masks\n'
        + f'[[ $* == *--head* ]] && echo "$$ $RAY_worker_niceness $no_proxy" > {tmp_path}/head\n'
        + f'echo "${{RAY_TMPDIR:-unset}}" > {tmp_path}/ray_folder\n'
        + f'[[ $4 == n1 && $5 == python ]] && exec {sys.executable} -c "$RESOLVER"$\'\\n\'"$7" "$8"\n'
        + '[[ $5 == hostname ]] && exec echo "${INTERFACES-10.0.0.1}"\n'
        + 'exec /bin/sleep "${RAY_SECONDS:-30}"\n',
        "quorum": record
        + f'umask >> {tmp_path}/masks; stat -c %a "$RAY_AUTH_TOKEN_PATH" > {tmp_path}/token_mode\n'
        + f'[[ $1 == submit ]] && {{ cp "$RAY_AUTH_TOKEN_PATH" {tmp_path}/token; exit 7; }}\nexit 0\n',
    }
    for name, text in scripts.items():
        (tools / name).write_text(text)
        (tools / name).chmod(0o755)
    (tmp_path / "nodes").write_text("3\n")
    (tmp_path / "job").touch()
    return os.environ | {
        "RESOLVER": resolver({}),
        "SLURM_JOB_ID": "42",
        "SLURM_JOB_NODELIST": "n1,n2,n3",
        "SLURM_CPUS_PER_TASK": "8",
        "SLURM_GPUS_ON_NODE": "4",
        "PATH": f"{tools}{os.pathsep}{os.environ['PATH']}",
        "QUORUM_TOKEN_DIR": str(tmp_path / "private"),
    }


def slurm(env, *words):
    return subprocess.run(
        ["bash", str(SLURM), *words], env=env, capture_output=True, text=True, timeout=SECONDS, check=False, umask=0o027
    )


def test_slurm_script_keeps_the_token_private_and_leaves_the_umask_unchanged(stand_ins, tmp_path):
    slurm(stand_ins, "my.yaml", "run.dir=/shared/a")
    assert (tmp_path / "token_mode").read_text() == "600\n"
    assert set((tmp_path / "masks").read_text().split()) == {"0027"}


def test_slurm_script_puts_the_token_beside_the_run_without_a_home(stand_ins, tmp_path):
    del stand_ins["QUORUM_TOKEN_DIR"]
    done = slurm(stand_ins | {"HOME": "/dev/null/home"}, "my.yaml", f"run.dir={tmp_path}/runs/a")
    assert done.returncode == 7, done.stderr
    assert (tmp_path / "token_mode").read_text() == "600\n"
    assert (tmp_path / "runs/.quorum").stat().st_mode & 0o777 == 0o700


def test_the_slurm_script_starts_head_and_workers_submits_and_returns_the_exit_code(stand_ins, tmp_path):
    done = slurm(stand_ins, "my.yaml", "run.dir=/shared/a")
    calls = (tmp_path / "calls").read_text()
    assert done.returncode == 7, done.stderr
    assert calls.count("ray start --head") == 1 and calls.count("--address=10.0.0.1:") == 2
    assert "--num-cpus=8 --num-gpus=4" in calls
    assert "quorum submit my.yaml run.dir=/shared/a --gpus 12 --resume --name slurm-42" in calls
    token = (tmp_path / "token").read_text()
    assert len(token) == 64 and token not in calls and token not in done.stdout + done.stderr
    assert list((tmp_path / "private").iterdir()) == [], "the token is deleted when the job ends"
    assert calls.index("quorum submit") > calls.rindex("ray start"), "submission waits for all nodes"
    assert calls.index("joined 1\n") < calls.index("--address=10.0.0.1:"), "workers start after the head has registered"
    assert (tmp_path / "cpus").read_text().split() == ["8"] * 5, "every srun step gets all CPUs"


@pytest.mark.parametrize(
    ("routes", "interfaces", "chosen"),
    [
        ({"n1": "127.0.0.1", "n3": "10.1.0.1"}, "172.17.0.1 10.1.0.1", "10.1.0.1"),
        ({"n3": "127.0.0.1"}, "127.0.1.1 10.0.0.1", "10.0.0.1"),
        ({}, "fe80::1 169.254.0.2 10.0.0.1 10.2.0.1", "10.0.0.1"),
    ],
)
def test_slurm_head_gets_an_address_that_the_workers_can_reach(stand_ins, tmp_path, routes, interfaces, chosen):
    slurm(stand_ins | {"RESOLVER": resolver(routes), "INTERFACES": interfaces}, "my.yaml", "run.dir=/shared/a")
    calls = (tmp_path / "calls").read_text()
    assert f"--node-ip-address={chosen} " in calls and calls.count(f"--address={chosen}:") == 2


def test_slurm_script_stops_at_once_if_the_head_has_only_loopback(stand_ins, tmp_path):
    done = slurm(stand_ins | {"INTERFACES": "127.0.1.1 fe80::1"}, "my.yaml", "run.dir=/shared/a")
    assert done.returncode == 4 and "no IPv4 address" in done.stderr
    assert "ray start" not in (tmp_path / "calls").read_text()


def test_requeued_slurm_job_keeps_its_log():
    assert "#SBATCH --open-mode=append" in SLURM.read_text().partition("set -euo")[0]


def test_slurm_steps_and_the_run_get_all_gpus_of_unequal_nodes(stand_ins, tmp_path):
    (tmp_path / "job").write_text(
        "   NumNodes=3 JOB_GRES=gpu:22\n"
        "     Nodes=n1,n2 CPU_IDs=0-31 Mem=0 GRES=gpu:8(IDX:0-7)\n"
        "     Nodes=n3 CPU_IDs=0-7,16-23 Mem=0 GRES=nic:1(IDX:0),gpu:a100:4(IDX:0-1,4-5),gpu:h100:2(IDX:2-3)\n"
    )
    slurm(stand_ins, "my.yaml", "run.dir=/shared/a")
    calls = (tmp_path / "calls").read_text()
    steps = re.findall(r"-w (\w+) --gpus-per-node=(\d+) ray start .* --num-gpus=\2\n", calls)
    assert dict(steps) == {"n1": "8", "n2": "8", "n3": "6"} and " --gpus 22 " in calls


@pytest.mark.parametrize(
    ("gpus", "words"),
    [
        ("4", ["--gpus", "2"]),
        ("4", ["--gpus=2"]),
        ("4", ["cluster.num_gpus=2"]),
        ("4", ["cluster.device=cpu"]),
        ("", []),
    ],
)
def test_slurm_script_adds_no_gpu_count_to_the_users_or_on_cpus(stand_ins, tmp_path, gpus, words):
    words = ["my.yaml", "run.dir=/shared/a", *words]
    slurm(stand_ins | {"SLURM_GPUS_ON_NODE": gpus}, *words)
    assert f"quorum submit {shlex.join(words)} --resume" in (tmp_path / "calls").read_text()


def test_slurm_script_sets_the_niceness_and_reaches_the_head_without_a_proxy(stand_ins, tmp_path):
    slurm(stand_ins | {"no_proxy": "mine"}, "my.yaml", "run.dir=/shared/a")
    assert (tmp_path / "head").read_text().split()[1:] == ["0", "mine,10.0.0.1"]


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"TMPDIR": "/local"}, "unset"),
        ({"TMPDIR": "/shared/tmp"}, "/tmp"),
        ({"TMPDIR": "/" + "x" * 39}, "/tmp"),
        ({"TMPDIR": "/shared/tmp", "RAY_TMPDIR": "/mine"}, "/mine"),
    ],
)
def test_slurm_script_keeps_ray_out_of_a_shared_or_long_tmpdir(stand_ins, tmp_path, variables, expected):
    stand_ins.pop("RAY_TMPDIR", None)
    slurm(stand_ins | variables, "my.yaml", "run.dir=/shared/a")
    assert (tmp_path / "ray_folder").read_text().strip() == expected


def test_slurm_script_exits_when_the_head_does_not_start(stand_ins, tmp_path):
    (tmp_path / "nodes").write_text("0\n")
    done = slurm(stand_ins | {"RAY_SECONDS": "0"}, "my.yaml", "run.dir=/shared/a")
    assert done.returncode == 4 and "head on n1 has exited" in done.stderr


def test_slurm_script_exits_when_the_head_dies_during_the_run(stand_ins, tmp_path):
    (tmp_path / "bin/quorum").write_text(f"#!/bin/bash\nread pid _ < {tmp_path}/head\nkill $pid\nexec /bin/sleep 90\n")
    done = slurm(stand_ins, "my.yaml", "run.dir=/shared/a")
    assert done.returncode == 4 and "head on n1 has exited" in done.stderr


@pytest.mark.slow
def test_the_slurm_script_submits_nothing_while_nodes_are_missing(stand_ins, tmp_path):
    (tmp_path / "nodes").write_text("2\n")
    done = slurm(stand_ins | {"QUORUM_JOIN_SECONDS": "3"}, "my.yaml", "run.dir=/shared/a")
    assert done.returncode == 4 and "2 of 3 nodes joined" in done.stderr
    assert "quorum submit" not in (tmp_path / "calls").read_text()
    assert list((tmp_path / "private").iterdir()) == []


def test_slurm_job_requests_all_memory_and_survives_a_node_failure(stand_ins, tmp_path):
    options = {line.removeprefix("#SBATCH ") for line in SLURM.read_text().splitlines() if line.startswith("#SBATCH")}
    assert options >= {"--exclusive", "--mem=0", "--no-kill"}
    slurm(stand_ins, "my.yaml", "run.dir=/shared/a")
    steps = [line for line in (tmp_path / "calls").read_text().splitlines() if "ray start" in line]
    assert len(steps) == 3 and all("--no-kill" in step.partition(" ray ")[0] for step in steps)


@pytest.mark.parametrize("words", [(), ("my.yaml",), ("my.yaml", "run.dir=runs/a")])
def test_slurm_script_requires_an_absolute_run_directory(stand_ins, tmp_path, words):
    done = slurm(stand_ins, *words)
    assert done.returncode == 2 and "run.dir=/" in done.stderr
    assert not (tmp_path / "calls").exists()


@pytest.mark.skipif(shutil.which("shellcheck") is None, reason="shellcheck is not installed")
def test_the_slurm_script_passes_shellcheck():
    done = subprocess.run(["shellcheck", str(SLURM)], capture_output=True, text=True, timeout=SECONDS, check=False)
    assert done.returncode == 0, done.stdout
