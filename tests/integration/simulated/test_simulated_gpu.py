"""The real driver trains on a simulated GPU node, and every phase of the run must fit in memory."""

from __future__ import annotations

import os
import signal
from collections import Counter
from pathlib import Path

import pytest

from quorum.api import train
from quorum.configs.load import load_config, preset_names
from quorum.errors import Interrupted, ResourceError
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.orchestration.records.run_dir import read_info
from quorum.rollout.engines.fake import FakeEngine
from quorum.utils.progress import Task, open_tasks
from tests.simulation.gpu_node import GpuNode, SimulatedEngine, SimulatedSampler
from tests.simulation.settings import NO_GUARD, NUM_STEPS, SEVEN_B, SMALL, Faults, node_of, overrides_for
from tests.support.defaults import DEFAULTS
from tests.support.kinds import others
from tests.support.published_models import shape_of, sizes_of

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]


def distinct_gpu_presets() -> list[str]:
    """Return the GPU presets, with only one of those that differ in nothing that affects memory."""
    found = {}
    for name in preset_names():
        if name == "replication" or (config := load_config(name)).cluster.device != "cuda":
            continue
        learner = config.learner.model_dump(exclude={"learning_rate", "schedule", "warmup_steps", "decay_updates"})
        learner["kl"]["coefficient"] = bool(learner["kl"]["coefficient"])
        learner["entropy_coefficient"] = bool(learner["entropy_coefficient"])
        labels = config.voting.labels
        teacher = None if labels.name in ("vote", "table", "ground_truth") else labels
        model = sizes_of(config.model.path), config.model.model_dump(exclude={"path"})
        lengths = config.data.max_prompt_tokens, config.evaluation_completion_tokens
        sections = config.rollout.model_dump(exclude={"temperature"}), config.voting.train, config.sync, config.cluster
        found.setdefault(repr((config.run.mode, model, lengths, learner, teacher, sections)), name)
    return list(found.values())


def run_with_faults(node: GpuNode, folder: Path, monkeypatch, preset: str, model: str, *overrides: str) -> None:
    """Train through SIGTERM, resume, a learner restart, a sampler replacement and a guard rollback."""
    words = [*overrides_for(folder, load_config(preset), model), *overrides]
    Faults(node, monkeypatch)
    try:
        with node.running(), pytest.raises(Interrupted):
            train(preset, words, live=False)
        assert checkpoint_steps(folder / "run") == [1], "SIGTERM in the second step saves the first one"
        with node.running():
            assert train(resume=folder / "run", live=False).num_steps == NUM_STEPS
    finally:
        assert node.failures == []
    plan, events, info = node.plan, Counter(node.events), read_info(folder / "run")
    assert (info.incarnation, info.branch) == (3, 1), "a resume, a learner restart and a rollback"
    assert info.restarts == 1, "only the learner restart followed a failure"
    assert events["rank start"] == 4 * plan.num_ranks and events["load"] >= 2 * plan.num_ranks
    assert events["engine start"] == 2 * (plan.num_samplers + len(plan.teachers)) + 1
    assert checkpoint_steps(folder / "run")[-1] == NUM_STEPS and events["export"] >= plan.num_ranks


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "device", "num_gpus", "offloads"),
    [
        (SEVEN_B, "h100", 8, False),
        (SMALL, "h100", 1, True),
        (SEVEN_B, "h200", 8, False),
        (SEVEN_B, "h200", 4, False),
        ("Qwen/Qwen2.5-14B", "h200", 8, True),
        ("Qwen/Qwen2.5-32B", "h200", 8, True),
    ],
)
def test_default_layout_fits_in_every_phase(tmp_path, monkeypatch, model, device, num_gpus, offloads):
    node = node_of(model, device, num_gpus)
    run_with_faults(node, tmp_path, monkeypatch, "srt", model)
    assert node.plan.colocate and node.plan.offloads_learner == offloads


@pytest.mark.parametrize("num_gpus", [1, *others(4)])
def test_an_engine_that_stays_awake_fits_in_every_phase(tmp_path, monkeypatch, num_gpus):
    node = node_of(SMALL, "h200", num_gpus)
    monkeypatch.delattr(SimulatedEngine, "sleep")
    monkeypatch.delattr(FakeEngine, "sleep")
    settings = ["learner.gradient_checkpointing=false", "learner.zero_stage=2", "rollout.prompts_per_step=4"]
    run_with_faults(node, tmp_path, monkeypatch, "srt", SMALL, *settings)
    assert node.plan.colocate and not node.plan.engines_sleep and not node.plan.offloads_learner


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        ["cluster.colocate=false"],
        ["voting.train.entropy_iqr=0.75", "rollout.prompts_per_step=128", "rollout.completions_per_prompt=8"],
        ["rollout.tensor_parallel_size=4"],
        ["learner.lora.rank=32"],
        ["voting.labels=ema_teacher"],
        ["learner.algorithm=ppo"],
        ["learner.offload=optimizer"],
        ["learner.zero_stage=2"],
        ["rollout.engine.options.gpu_memory_utilization=0.7"],
    ],
    ids=" ".join,
)
def test_other_layouts_fit_in_every_phase(tmp_path, monkeypatch, overrides):
    run_with_faults(node_of(SEVEN_B, "h100", 8), tmp_path, monkeypatch, "srt", SEVEN_B, *overrides)


@pytest.mark.slow
def test_every_attempt_counts_its_work_and_shows_the_time_left(tmp_path, monkeypatch, capsys):
    counted, update = set(), Task.update
    monkeypatch.setattr(Task, "update", lambda task, *values: counted.add(task.unit) or update(task, *values))
    monkeypatch.setattr("quorum.orchestration.driver.groups.rollout_manager.COUNT_SECONDS", 0.0)
    monkeypatch.setattr("quorum.learner.rank_group.POLL_SECONDS", 0.0)
    run_with_faults(node_of(SMALL, "h100", 1), tmp_path, monkeypatch, "srt", SMALL)
    lines = [line for line in capsys.readouterr().err.splitlines() if "] step 1/" in line or "] step 2/" in line]
    assert len(lines) >= 2 and all(line.endswith(" left") for line in lines)
    assert counted >= {"steps", "completions"} and not open_tasks()


@pytest.mark.slow
@pytest.mark.parametrize("preset", distinct_gpu_presets())
def test_every_gpu_preset_fits_on_eight_h200(tmp_path, monkeypatch, preset):
    config = load_config(preset)
    node = node_of(config.model.path, "h200", 8)
    if config.run.mode == "train":
        run_with_faults(node, tmp_path, monkeypatch, preset, config.model.path)
        return
    with node.running():
        train(preset, [*overrides_for(tmp_path, config, config.model.path), *NO_GUARD], live=False)
    assert node.failures == [] and "generate" in node.events


@pytest.mark.parametrize(
    ("num_gpus", "overrides", "problem"),
    [
        (2, [], "A learner rank and its sleeping engine need"),
        *others((8, ["rollout.engine.options.gpu_memory_utilization=0.9"], "The engine takes 72.0 GB")),
    ],
)
def test_refused_layout_starts_nothing_and_fits_with_the_suggested_settings(
    tmp_path, monkeypatch, num_gpus, overrides, problem
):
    node = node_of(SEVEN_B, "h100", num_gpus)
    (tmp_path / "refused").mkdir()
    words = [*overrides_for(tmp_path / "refused", load_config("srt"), SEVEN_B), *NO_GUARD, *overrides]
    with node.running(), pytest.raises(ResourceError, match=problem) as refused:
        train("srt", words, live=False)
    assert node.actors == []
    suggested = str(refused.value).rpartition(" set ")[2].split()
    run_with_faults(node, tmp_path, monkeypatch, "srt", SEVEN_B, *overrides, *suggested)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "name", "mib", "num_gpus", "host_gb", "capability", "rank"),
    [
        ("Qwen/Qwen3-0.6B", "gpu", 15360, 1, 13, 7.5, 0),
        (SMALL, "gpu", 24564, 1, 32, 8.9, 16),
        (SEVEN_B, "gpu", 81559, 1, 128, 9.0, 16),
        (SEVEN_B, "NVIDIA H100 80GB HBM3", 81559, 8, 1000, 9.0, 0),
        ("Qwen/Qwen2.5-32B", "NVIDIA A100-SXM4-40GB", 40960, 8, 1000, 8.0, 16),
    ],
)
def test_auto_finishes_without_overrides(tmp_path, model, name, mib, num_gpus, host_gb, capability, rank):
    node = GpuNode(name, mib << 20, num_gpus, shape_of(model), host_gb * 1e9, capability)
    inputs = ("run.", "model.", "data.", "evaluation.data", "report.")
    words = [word for word in overrides_for(tmp_path, load_config("srt"), model) if word.startswith(inputs)]
    words.append("checkpoint.export=last")  # The simulated answers are random, so they could look like a collapse.
    if "Qwen3" in model:
        (tmp_path / "model/chat_template.jinja").write_text("{{ messages[-1].content }}<think>")
    with node.running():
        assert train(DEFAULTS, words, live=False).num_steps == NUM_STEPS
    config = load_config(tmp_path / "run/config.yaml")
    assert node.failures == [] and config.learner.offload == "none"
    assert (config.learner.lora.rank, config.learner.learning_rate) == (rank, 5e-5 if rank else 2e-6)
    assert config.rollout.dtype == ("float16" if capability < 8 else "bfloat16")
    assert config.evaluation_completion_tokens >= (4096 if "Qwen3" in model else 1024)
    # The pilot's completions are short. The smallest GPU has no room for an upper limit, which the pilot would lower.
    assert config.rollout.max_completion_tokens == (4096 if "Qwen3" in model else 1024)
    assert (config.rollout.tensor_parallel_size > 1) == (num_gpus > 1)


def train_mixture(folder: Path, model: str, num_gpus: int, host_gb: float, *overrides: str) -> GpuNode:
    """Train with the defaults on H100s in nodes of eight, and return the simulated machine."""
    node = node_of(model, "h100", num_gpus, host_bytes=host_gb * 1e9, gpus_per_host=8)
    inputs = ("run.", "model.", "data.", "evaluation.data", "report.")
    words = [word for word in overrides_for(folder, load_config("srt"), model) if word.startswith(inputs)]
    words += ["checkpoint.export=last", f"cluster.num_gpus={num_gpus}", *overrides]
    with node.running():
        assert train(DEFAULTS, words, live=False).num_steps == NUM_STEPS
    return node


@pytest.mark.slow
@pytest.mark.parametrize(("model", "num_gpus", "host_gb"), [("Qwen3-30B-A3B", 8, 256), ("Qwen3.5-122B-A10B", 64, 288)])
def test_a_large_mixture_starts_and_trains(tmp_path, monkeypatch, model, num_gpus, host_gb):
    """The larger model needs its host memory for the export, which gathers 244 GB on one rank."""
    monkeypatch.setattr("quorum.orchestration.setup.checks.model_checks.vision.has_torchvision", lambda: True)
    node = train_mixture(tmp_path, model, num_gpus, host_gb)
    assert node.failures == [] and node.plan.num_ranks == num_gpus <= node.events.count("export")


@pytest.mark.slow
def test_the_plan_would_refuse_a_mixture_if_each_rank_loaded_all_experts(tmp_path, monkeypatch):
    def all_experts(config, policy, shape):
        return policy.weight * shape.num_in_experts

    monkeypatch.setattr("quorum.orchestration.planning.memory._loading_bytes", all_experts)
    with pytest.raises(ResourceError, match=r"of host memory, but the node has 256\.0 GB"):
        train_mixture(tmp_path / "auto", "Qwen3-30B-A3B", 8, 256)
    fitting = "learner.lora.rank=16", "learner.zero_stage=3", "rollout.tensor_parallel_size=4"
    with pytest.raises(ResourceError, match=r"need 51\d\.\d GB of host memory"):
        train_mixture(tmp_path / "lora", "Qwen3-30B-A3B", 8, 256, *fitting)


def test_sigterm_saves_without_waiting_for_a_replacement_that_is_starting(tmp_path):
    node = node_of(SMALL, "h100", 1)

    def kill_sampler_then_stop(name, request=None, sampler=None):
        if name == "generate" and request.required_version == 1:
            node.engine_start_seconds = 1000.0
            node.kill(lambda actor: isinstance(actor, SimulatedSampler))
        elif name == "engine start" and node.engine_start_seconds:
            os.kill(os.getpid(), signal.SIGTERM)

    node.on_event = kill_sampler_then_stop
    with node.running(), pytest.raises(Interrupted):
        train("srt", [*overrides_for(tmp_path, load_config("srt"), SMALL), *NO_GUARD], live=False)
    assert node.failures == [] and checkpoint_steps(tmp_path / "run") == [1]


def test_host_without_room_for_the_offloaded_state_is_refused(tmp_path):
    model = "Qwen/Qwen2.5-32B"
    node = node_of(model, "h200", 8, host_bytes=512e9)
    words = [*overrides_for(tmp_path, load_config("srt"), model), *NO_GUARD]
    with node.running(), pytest.raises(ResourceError, match=r"host memory, but the node has 512\.0 GB\. Each rank off"):
        train("srt", words, live=False)
    assert node.actors == []
