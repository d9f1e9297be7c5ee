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
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from quorum.configs.load import load_config
from quorum.configs.trust import EVERYTHING, TRUSTED
from quorum.errors import ResourceError
from quorum.orchestration.cluster.resources import make_plan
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
    assert list(groups) == ["learners", "samplers", "voters"]
    for group in groups.values():
        assert group["minReplicas"] <= group["replicas"] <= group["maxReplicas"]
    assert groups["samplers"]["minReplicas"] < groups["samplers"]["maxReplicas"]
    for group in [spec["headGroupSpec"], *groups.values()]:
        pod = group["template"]["spec"]
        (container,) = pod["containers"]
        assert container["resources"]["limits"] == container["resources"]["requests"]
        assert {mount["name"] for mount in container["volumeMounts"]} == {volume["name"] for volume in pod["volumes"]}
        assert group["rayStartParams"].get("num-gpus", "0") == str(
            container["resources"]["limits"].get("nvidia.com/gpu", 0)
        )
        values = {variable["name"] for variable in container.get("env", [])}
        assert values <= {DRAIN, "RAY_START_HOOK"}, "secrets must come from a Secret through envFrom"


@pytest.mark.parametrize("spec", clusters())
def test_each_actor_fits_a_pod_of_its_group(spec, tmp_path):
    """Each worker pod must fit whole actors, and the head must host none."""
    assert spec["headGroupSpec"]["rayStartParams"]["num-cpus"] == "0"
    overrides = ["cluster.device=cuda", "cluster.address=auto", "cluster.cpus_per_rank=8", "cluster.cpus_per_sampler=4"]
    plan = make_plan(load_config("srt", [*overrides, "learner.num_ranks=4"]), cluster={"CPU": 200.0, "GPU": 100.0})
    limits = {
        group["groupName"]: group["template"]["spec"]["containers"][0]["resources"]["limits"]
        for group in spec["workerGroupSpecs"]
    }
    assert int(limits["learners"]["cpu"]) >= 4 * plan.cpus_per_rank
    assert limits["learners"]["nvidia.com/gpu"] >= 4 * plan.gpus_per_rank
    sampler = plan.sampler(0)
    assert int(limits["samplers"]["cpu"]) >= sampler.cpus and limits["samplers"]["nvidia.com/gpu"] >= sampler.gpus
    assert int(limits["voters"]["cpu"]) >= 1 and "nvidia.com/gpu" not in limits["voters"]


@pytest.mark.parametrize("spec", clusters())
def test_head_and_learner_grace_periods_allow_a_checkpoint(spec):
    """Kubernetes waits for Ray's drain, which waits for the run. The head's hook asks the run to stop."""
    from quorum.orchestration.jobs import prestop

    ray_constants = pytest.importorskip("ray._private.ray_constants")
    assert hasattr(ray_constants, DRAIN)
    deadlines = load_config("srt", []).deadlines
    needed = sum(getattr(deadlines, name) for name in STOP_DEADLINES) + STOP_SPARE_SECONDS
    learners = next(group for group in spec["workerGroupSpecs"] if group["groupName"] == "learners")
    for group in (spec["headGroupSpec"], learners):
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
    assert words[:3] == ["python", "-m", "quorum.orchestration.jobs.supervisor"]
    told: list[tuple[Any, ...]] = []

    class Told(supervisor.Supervisor):
        def drive(self, arguments, *, resume=False, again=False):
            told.append((str(self._run), self._retries, list(arguments), resume))
            return 0

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(supervisor, "Supervisor", Told)
        patch.setattr(supervisor.signal, "pthread_sigmask", lambda *arguments: None)
        supervisor.main(words[3:])
    ((run, retries, arguments, resume),) = told
    assert resume and retries > 0 and f"run.dir={run}" in arguments and "cluster.address=auto" in arguments
    assert (
        run.startswith("/shared/") and "RAY_JOB_STOP_WAIT_TIME_S" in yaml.safe_load(spec["runtimeEnvYAML"])["env_vars"]
    )


def documented_command(heading, program):
    """Return the words of the first command in a section of the cluster page that starts with `program`."""
    page = (FOLDER.parents[1] / "docs/how-to/use-a-cluster.md").read_text().replace("\\\n", " ")
    lines = page.partition(f"\n## {heading}\n")[2].splitlines()
    return shlex.split(next(line for line in lines if line.startswith(program)))


def overrides_in(words):
    return [word for word in words if re.match(r"\w+\.[\w.-]+=", word)]


@pytest.mark.parametrize("index", [0, 1], ids=["cluster", "job"])
def test_documented_kubernetes_run_is_accepted_by_the_idle_cluster(index):
    commands = (
        documented_command("Kubernetes", "quorum submit"),
        manifest("kuberay-job.yaml")["spec"]["entrypoint"].split(),
    )
    overrides = [*overrides_in(commands[index]), "cluster.address=auto"]
    groups = {group["groupName"]: group for group in clusters()[index]["workerGroupSpecs"]}
    idle = {"CPU": 0.0, "GPU": 0.0}
    for group in groups.values():
        limits = group["template"]["spec"]["containers"][0]["resources"]["limits"]
        idle["CPU"] += group["minReplicas"] * int(limits["cpu"])
        idle["GPU"] += group["minReplicas"] * limits.get("nvidia.com/gpu", 0)
    config = load_config("srt", overrides)
    plan = make_plan(config, cluster=idle)
    assert plan.total_gpus == 8 and not plan.colocate
    selectors = config.cluster.learner_labels, config.cluster.sampler_labels, config.cluster.voter_labels
    assert [group["labels"] for group in groups.values()] == list(selectors)
    with pytest.raises(ResourceError):
        make_plan(load_config("srt", [*overrides, "cluster.can_grow=false"]), cluster=idle)


def test_documented_slurm_run_uses_every_reserved_gpu():
    words = documented_command("Slurm", "sbatch")
    per_node = dict(re.findall(r"#SBATCH --([\w-]+)=(\d+)", SLURM.read_text()))
    num_nodes = int(words[1].removeprefix("--nodes="))
    reserved = {"CPU": num_nodes * int(per_node["cpus-per-task"]), "GPU": num_nodes * int(per_node["gpus-per-node"])}
    plan = make_plan(load_config("srt", [*overrides_in(words), "cluster.address=auto"]), cluster=reserved)
    assert plan.total_gpus == reserved["GPU"]


@pytest.fixture
def stand_ins(tmp_path):
    """Return an environment whose PATH has fake Slurm, Ray and quorum commands that record their arguments."""
    tools = tmp_path / "bin"
    tools.mkdir()
    log = tmp_path / "calls"
    record = f'#!/bin/bash\necho "$(basename "$0") $*" >> {log}\n'
    scripts = {
        "scontrol": record + "printf 'n1\\nn2\\nn3\\n'\n",
        # Reports the number of started nodes as alive, up to the limit in the file `nodes`.
        "python": f"#!/bin/bash\necho nodes >> {log}\nstarted=$(grep -c 'ray start' {log})\n"
        f"most=$(< {tmp_path}/nodes)\n"
        "echo $((started < most ? started : most))\n",
        "srun": record
        + f'echo "${{SRUN_CPUS_PER_TASK:-none}}" >> {tmp_path}/cpus; umask >> {tmp_path}/masks\n'
        + 'case "$*" in *hostname*) echo 10.0.0.1;; *) exec sleep 30;; esac\n',
        "quorum": record
        + f'umask >> {tmp_path}/masks; stat -c %a "$RAY_AUTH_TOKEN_PATH" > {tmp_path}/token_mode\n'
        + f'[[ $1 == submit ]] && {{ cp "$RAY_AUTH_TOKEN_PATH" {tmp_path}/token; exit 7; }}\nexit 0\n',
    }
    for name, text in scripts.items():
        (tools / name).write_text(text)
        (tools / name).chmod(0o755)
    (tmp_path / "nodes").write_text("3\n")
    return os.environ | {
        "SLURM_JOB_ID": "42",
        "SLURM_JOB_NODELIST": "n[1-3]",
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


def test_the_slurm_script_starts_head_and_workers_submits_and_returns_the_exit_code(stand_ins, tmp_path):
    done = slurm(stand_ins, "my.yaml", "run.dir=/shared/a")
    calls = (tmp_path / "calls").read_text()
    assert done.returncode == 7, done.stderr
    assert calls.count("ray start --head") == 1 and calls.count("--address=10.0.0.1:") == 2
    assert "--num-cpus=8 --num-gpus=4" in calls
    assert "quorum submit my.yaml run.dir=/shared/a --resume --name slurm-42" in calls
    token = (tmp_path / "token").read_text()
    assert len(token) == 64 and token not in calls and token not in done.stdout + done.stderr
    assert list((tmp_path / "private").iterdir()) == [], "the token is deleted when the job ends"
    assert calls.index("quorum submit") > calls.rindex("ray start"), "submission waits for all nodes"
    assert calls.index("ray start --head") < calls.index("nodes\n") < calls.index("--address=10.0.0.1:"), (
        "workers start after the head has registered"
    )
    assert (tmp_path / "cpus").read_text().split() == ["8"] * 4, "every srun step gets all CPUs"


@pytest.mark.ci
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
