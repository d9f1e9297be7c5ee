"""Tests of `--gpus`, and of runs that are resolved for several nodes."""

import json
import re
from dataclasses import replace

import pytest

from quorum.cli.plan import plan
from quorum.cli.train import train
from quorum.errors import ResourceError
from quorum.orchestration.planning.layout import num_gpus
from quorum.orchestration.setup.checked_run import check_run
from quorum.orchestration.setup.resolve import resolve
from tests.support.defaults import DEFAULTS
from tests.support.kinds import others
from tests.support.machines import gpus_of, inputs_for, use_cluster, use_machine
from tests.support.settings_logs import create_resolved

SMALL, SEVEN_B, LARGE = "Qwen/Qwen2.5-Math-1.5B", "Qwen/Qwen2.5-Math-7B", "Qwen/Qwen2.5-32B"
ASYNC = ["rollout.max_off_policy_steps=1", "learner.importance.mode=truncate"]
GROWING = ["cluster.can_grow=true", "cluster.device=cuda"]


def h100s(count, **options):
    return gpus_of("NVIDIA H100", 81559, count, **options)


def h100s_with_host(host_gb):
    return [replace(gpu, host_bytes=int(host_gb * 1e9)) for gpu in h100s(8)]


@pytest.fixture
def on(tmp_path_factory, monkeypatch):
    """Provide a function that installs a cluster of GPUs, and returns the overrides for a model on it."""

    def install(gpus, model=SEVEN_B):
        use_machine(monkeypatch)
        use_cluster(monkeypatch, gpus)
        return [*inputs_for(tmp_path_factory.getbasetemp() / "grid", model), "cluster.address=auto"]

    return install


@pytest.mark.parametrize(
    ("gpus", "given", "prompts"),
    [(16, [], 32), *others((1, [], 16), (8, [], 16), (13, [], 26), (256, [], 512), (2, ASYNC, 16), (256, ASYNC, 512))],
)
def test_layout_and_batch_follow_from_the_number_of_gpus(on, gpus, given, prompts):
    config = resolve(DEFAULTS, [*on(h100s(256), SMALL), f"cluster.num_gpus={gpus}", *given]).config
    per_update = config.rollout.prompts_per_step / config.learner.updates_per_step
    assert (num_gpus(config), per_update, config.cluster.colocate) == (gpus, prompts, not given)


@pytest.mark.slow
def test_without_the_option_a_run_names_the_unused_gpus_and_the_number_for_full_training(on, capsys):
    train(DEFAULTS, on(h100s(64), LARGE), dry_run=True)
    text = capsys.readouterr().out
    assert "leaves 56 unused. To use all, pass --gpus 64" in text and "it would with --gpus 16" in text
    train(DEFAULTS, on(h100s(64), LARGE), dry_run=True, gpus=16)
    text = capsys.readouterr().out
    assert "learner.lora.rank=" not in text
    assert "3.56 passes over the data" in text, "100 steps of 32 prompts, and 900 prompts that are not held out"


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (["cluster.num_gpus=9"], "is 9, but the cluster has 1 GPU. Lower --gpus"),
        (["cluster.num_gpus=1", *ASYNC], "need 2 GPUs. Pass --gpus 2"),
        (["cluster.num_gpus=1", "cluster.address=local"], "this machine has no usable GPU"),
    ],
)
def test_impossible_number_is_refused(on, given, message):
    with pytest.raises(ResourceError, match=message):
        check_run(DEFAULTS, [*on(h100s(1), SMALL), *given])


@pytest.mark.parametrize(
    ("given", "expected"),
    [([], 16), (["cluster.num_gpus=2", *ASYNC], 16), (["rollout.num_samplers=2", "learner.num_ranks=6"], 8)],
)
def test_resume_on_more_gpus_changes_only_an_automatic_layout(on, tmp_path, given, expected):
    first = resolve("srt", [*on(h100s(16)), f"run.dir={tmp_path}/run", *given])
    create_resolved(first)
    assert num_gpus(resolve(None, ["cluster.num_gpus=16"], resume=tmp_path / "run").config) == expected


@pytest.mark.slow
def test_autoscaling_cluster_is_fitted_to_its_existing_nodes(on):
    def chosen(existing, *given):
        return resolve(DEFAULTS, [*on(h100s(existing)), "cluster.num_gpus=16", *given]).config

    assert chosen(8, *GROWING).learner == chosen(16, *GROWING).learner == chosen(16).learner
    assert chosen(0, *GROWING).learner.gradient_checkpointing
    labelled = resolve(
        DEFAULTS, [*on(gpus_of("L4", 23034, 1)), *GROWING, "cluster.learner_labels={pool: large}"]
    ).config
    assert labelled.learner.gradient_checkpointing and not labelled.learner.lora.rank
    too_large = [*GROWING, "cluster.num_gpus=16", "learner.zero_stage=0", "learner.lora.rank=0"]
    with pytest.raises(ResourceError, match="does not fit on GPUs"):
        check_run(DEFAULTS, [*on(h100s(16)), *too_large])
    assert "only if new nodes" in str(check_run(DEFAULTS, [*on(h100s(8)), *too_large]).checked.notes)


@pytest.mark.slow
@pytest.mark.parametrize("has_rdma", [True, False])
def test_pods_without_rdma_reduce_gradients_only_once_per_update(on, has_rdma):
    pods = [replace(gpu, gpus_on_host=4) for gpu in gpus_of("A100", 81920, 8, has_rdma=has_rdma)]
    words = [*on(pods, SMALL), "rollout.prompts_per_step=64", "rollout.max_completion_tokens=3072"]
    assert (resolve(DEFAULTS, words).config.learner.zero_stage >= 2) == has_rdma


@pytest.mark.slow
@pytest.mark.parametrize(("preset", "given"), [(DEFAULTS, []), (DEFAULTS, ASYNC), ("srt", [])])
@pytest.mark.parametrize(
    ("model", "device", "mib", "gpus", "network"),
    [
        ("Qwen/Qwen3-0.6B", "l4", 23034, 2, None),
        (SMALL, "a100-40gb", 40960, 4, None),
        (SEVEN_B, "h100", 81559, 8, None),
        (SEVEN_B, "a100", 81920, 16, 25),
        (LARGE, "h200", 143771, 64, None),
    ],
)
def test_plan_and_dry_run_choose_the_same(on, capsys, preset, given, model, device, mib, gpus, network):
    def choices(text):
        return [line.partition("Quorum has set")[2] for line in text.splitlines() if "Quorum has set" in line]

    words = [*on(gpus_of(device, mib, gpus, has_nvlink=device != "l4", has_rdma=not network), model), *given]
    sizes = {"gpu_memory": (mib << 20) / 1e9, "gpus_per_node": min(gpus, 8), "host_memory": 2000}
    plan(preset, words, gpus=gpus, device_name=device, network=network, **sizes)
    planned = choices(capsys.readouterr().err)
    train(preset, words, dry_run=True, gpus=gpus)
    assert planned and planned == choices(capsys.readouterr().out)


@pytest.mark.slow
def test_planned_rate_grows_with_the_gpus(on, capsys):
    def rate(gpus):
        plan(DEFAULTS, on([]), gpus=gpus, as_json=True)
        return json.loads(capsys.readouterr().out)["configured"]["prompts_per_hour"]

    assert rate(64) >= 7 * rate(8)


@pytest.mark.slow
def test_lora_for_a_mixture_says_that_the_experts_stay_frozen_and_its_advice_works(on, capsys):
    mixture = "Qwen3-30B-A3B"
    train(DEFAULTS, on(h100s(64), mixture), dry_run=True)
    text = " ".join(capsys.readouterr().out.split())
    offload = "learner.lora.rank=0 learner.offload=optimizer"
    said = re.search(rf"\(95% of the weights\) stay frozen. .* need --gpus (\d+), or {offload} with ([\d,]+) GB", text)
    assert said, text
    gpus, host_gb = (int(number.replace(",", "")) for number in said.groups())
    on_more_gpus = resolve(DEFAULTS, [*on(h100s(64), mixture), f"cluster.num_gpus={gpus}"]).config.learner
    assert (on_more_gpus.lora.rank, on_more_gpus.offload) == (0, "none")
    train(DEFAULTS, [*on(h100s_with_host(host_gb), mixture), *offload.split()], dry_run=True)
    with pytest.raises(ResourceError, match="host memory"):
        train(DEFAULTS, [*on(h100s_with_host(0.9 * host_gb), mixture), *offload.split()], dry_run=True)


@pytest.mark.slow
def test_lora_for_a_mixture_on_cpus_states_the_memory_of_full_training(tmp_path, monkeypatch, capsys):
    use_machine(monkeypatch, host_bytes=400e9)
    train(DEFAULTS, inputs_for(tmp_path, "Qwen3-30B-A3B"), dry_run=True)
    text = " ".join(capsys.readouterr().out.split())
    assert "stay frozen. Full training would need at least 489 GB for the weights" in text, "16 bytes per weight"
