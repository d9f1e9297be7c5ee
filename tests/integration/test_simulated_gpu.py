"""The real driver trains on a simulated GPU node, and every phase of the run must fit in memory."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections import Counter
from pathlib import Path

import pytest

from quorum.api import train
from quorum.configs.load import load_config, preset_names
from quorum.configs.schema import RunConfig
from quorum.errors import Interrupted, ResourceError
from quorum.orchestration.guard.guard import DETECTORS, DetectorOptions, Reading
from quorum.orchestration.planning.shape import find_device
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.orchestration.records.run_dir import read_info
from quorum.registry import Entry
from quorum.types import Role
from tests.integration.run_helpers import ROOT
from tests.kinds import others
from tests.published_models import shape_of, sizes_of
from tests.simulation.gpu_node import GpuNode, SimulatedRank, SimulatedSampler

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]

SEVEN_B, SMALL = "Qwen/Qwen2.5-Math-7B", "Qwen/Qwen2.5-Math-1.5B"
NUM_STEPS = 4
NO_GUARD = ("guard.detectors=[]", "guard.on_alarm=[]")
GPU_PRESETS = [name for name in preset_names() if name != "stable" and load_config(name).cluster.device == "cuda"]


def node_of(model: str, device: str, num_gpus: int, **options) -> GpuNode:
    return GpuNode(device, find_device(device).memory_gb * 1e9, num_gpus, shape_of(model), **options)


def overrides_for(folder: Path, preset: RunConfig, model: str) -> list[str]:
    """Replace the preset's files by local ones and shorten the run. Every setting that affects memory stays."""
    shutil.copytree(ROOT / "data/demo/base", folder / "model", ignore=shutil.ignore_patterns("*.safetensors"))
    (folder / "model/pytorch_model.bin").touch()
    (folder / "model/config.json").write_text(json.dumps({**sizes_of(model), "max_position_embeddings": 2**17}))
    for name, count in (("train", preset.rollout.prompts_per_step), ("eval", 2)):
        rows = [json.dumps({"prompt": f"{name} {number}", "answer": "1"}) for number in range(count)]
        (folder / f"{name}.jsonl").write_text("\n".join(rows))
    has_table = preset.voting.labels.name == "table"
    values = {
        "run": {"dir": str(folder / "run"), "num_steps": NUM_STEPS},
        "model": {"path": str(folder / "model")},
        "data": {"train": [{"path": str(folder / "train.jsonl")}]},
        "evaluation": {"data": [{"path": str(folder / "eval.jsonl")}], "every_steps": 2},
        "voting": {"equivalence": "exact", "rule": "majority"} | ({"labels": "vote"} if has_table else {}),
        "checkpoint": {"every_steps": 2, "keep": NUM_STEPS, "keep_best": 1, "best_metric": "eval/health"},
        "guard": {"detectors": ["scripted"], "on_alarm": ["rollback"], "on_warning": [], "max_rollbacks": 1},
        "report": {"audit": False, "tensorboard": False},
    }
    return [f"{name}.{key}={json.dumps(value)}" for name, fields in values.items() for key, value in fields.items()]


class Faults:
    """Causes one failure of each kind, each while the engines are generating with their KV caches allocated."""

    def __init__(self, node: GpuNode, monkeypatch) -> None:
        self._node, self._todo = node, {1: self._sigterm, 2: self._kill_rank, 3: self._kill_sampler}
        self._has_alarmed = False
        node.on_event = self._on_event
        monkeypatch.setitem(DETECTORS, "scripted", Entry(lambda options: self, AlarmOptions))

    def _on_event(self, name, request=None, sampler=None):
        if name == "generate" and request.key.role is Role.TRAIN:
            self._todo.pop(request.required_version, lambda sampler: None)(sampler)

    def _sigterm(self, sampler):
        os.kill(os.getpid(), signal.SIGTERM)

    def _kill_rank(self, sampler):
        self._node.kill(lambda actor: isinstance(actor, SimulatedRank))

    def _kill_sampler(self, sampler):
        self._node.kill(lambda actor: isinstance(actor, SimulatedSampler) and actor._settings.sampler_id == sampler)

    def update(self, row, step):
        """Act as a guard detector that raises one alarm, after the last step."""
        is_due = step == NUM_STEPS and not self._has_alarmed
        self._has_alarmed |= is_due
        return Reading(float(is_due), "scripted alarm", NUM_STEPS - 1, "vote/reward_mean")


class AlarmOptions(DetectorOptions):
    weight: float = 1.0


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
    assert events["rank start"] == 4 * plan.num_ranks and events["load"] >= 2 * plan.num_ranks
    assert events["engine start"] == 2 * (plan.num_samplers + len(plan.teachers)) + 1
    assert checkpoint_steps(folder / "run")[-1] == NUM_STEPS and events["export"] == plan.num_ranks


@pytest.mark.parametrize(
    ("model", "device", "num_gpus", "offloads"),
    [
        (SEVEN_B, "h100", 8, False),
        (SEVEN_B, "h200", 8, False),
        (SEVEN_B, "h200", 4, False),
        ("Qwen/Qwen2.5-14B", "h200", 8, True),
        ("Qwen/Qwen2.5-32B", "h200", 8, True),
        (SMALL, "h100", 1, True),
    ],
)
def test_default_layout_fits_in_every_phase(tmp_path, monkeypatch, model, device, num_gpus, offloads):
    node = node_of(model, device, num_gpus)
    run_with_faults(node, tmp_path, monkeypatch, "srt", model)
    assert node.plan.colocate and node.plan.offloads_learner == offloads


@pytest.mark.parametrize(
    "overrides",
    [
        ["cluster.colocate=false"],
        ["voting.train.entropy_iqr=0.75", "rollout.prompts_per_step=128", "rollout.completions_per_prompt=8"],
        *others(
            ["rollout.tensor_parallel_size=4"],
            ["learner.lora.rank=32"],
            ["voting.labels=ema_teacher"],
            ["learner.algorithm=ppo"],
            ["learner.offload=optimizer"],
            ["learner.zero_stage=2"],
            ["rollout.engine.options.gpu_memory_utilization=0.7"],
        ),
    ],
    ids=" ".join,
)
def test_other_layouts_fit_in_every_phase(tmp_path, monkeypatch, overrides):
    run_with_faults(node_of(SEVEN_B, "h100", 8), tmp_path, monkeypatch, "srt", SEVEN_B, *overrides)


@pytest.mark.all
@pytest.mark.parametrize("preset", GPU_PRESETS)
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
