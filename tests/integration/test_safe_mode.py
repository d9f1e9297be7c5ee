"""The real driver survives injected device failures on a simulated GPU node, and ignores other failures."""

from __future__ import annotations

import os
import signal

import pytest
import torch

from quorum.api import train
from quorum.configs.load import load_config
from quorum.errors import Interrupted, QuorumError, RankFailure, ResourceError, WeightSyncError
from quorum.learner.sync.transfer import TransferResult
from quorum.learner.zero import deepspeed_config
from quorum.orchestration.driver.recovery import FIRST_STEPS
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import read_info
from tests.simulation.gpu_node import GpuNode, SimulatedConnection, SimulatedRank, SimulatedSampler, SimulatedVllm
from tests.simulation.settings import NO_GUARD, SEVEN_B, SMALL, node_of, overrides_for

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]

ILLEGAL_ACCESS = "CUDA error: an illegal memory access was encountered"
SMALL_STEPS = (
    "rollout.prompts_per_step=4",
    "rollout.completions_per_prompt=4",
    "evaluation.data=[]",
    "checkpoint.keep_best=0",
)


class Trial:
    """One short `srt` run on a simulated node. `fault` is called at every event of the node."""

    def __init__(self, folder, fault=None, model=SMALL, gpus=("h100", 1), overrides=SMALL_STEPS):
        self.node, self.path = node_of(model, *gpus), folder / "run"
        self.node.on_event = lambda name, **details: fault and fault(self, name, **details)
        self.words = [*overrides_for(folder, load_config("srt"), model), *NO_GUARD, "run.num_steps=2", *overrides]

    def train(self, *overrides, preset="srt"):
        with self.node.running():
            return train(preset, [*self.words, *overrides], live=False)

    def resume(self, *overrides, preset=None):
        with self.node.running():
            return train(preset, [*(self.words if preset else ()), *overrides], resume=self.path, live=False)

    @property
    def learner(self):
        """The learner settings of the newest rank."""
        return [one for one in self.node.actors if type(one.instance) is SimulatedRank][
            -1
        ].instance.settings.config.learner

    @property
    def warnings(self):
        lines = (self.path / "run.log").read_text().splitlines()
        return [line for line in lines if " WARNING quorum.orchestration." in line and "monitoring" not in line]

    @property
    def is_safe(self):
        return stored_config(self.path).is_safe


def cuda_graphs_fail(trial, name, sampler=None, **_):
    if name == "engine start" and not trial.node.engines[sampler].arguments.get("enforce_eager"):
        raise ResourceError("RuntimeError: CUDA error: operation failed due to a previous error during capture")


def replay_of_cuda_graphs_fails(trial, name, sampler=None, request=None):
    if name == "generate" and request.required_version == 1:
        cuda_graphs_fail(trial, "engine start", sampler)


def overlapped_communication_fails(trial, name, **_):
    if name == "update" and deepspeed_config(trial.learner, "cuda")["zero_optimization"]["overlap_comm"]:
        raise RuntimeError(ILLEGAL_ACCESS)


def rank_fails_at_start(trial, name, **_):
    if name == "rank start":
        overlapped_communication_fails(trial, "update")


@pytest.mark.parametrize(
    "fault", [cuda_graphs_fail, replay_of_cuda_graphs_fails, overlapped_communication_fails, rank_fails_at_start]
)
def test_a_device_failure_restarts_the_run_once_in_safe_mode(tmp_path, fault):
    trial = Trial(tmp_path, fault)
    assert trial.train().num_steps == 2
    [warning] = trial.warnings
    assert "restarts in safe mode" in warning and "CUDA error" in warning and "an eager engine" in warning
    assert trial.is_safe and read_info(trial.path).incarnation == 1
    assert trial.learner.gradient_checkpointing == "full"
    assert trial.node.plan.samplers[0].gpu_share <= 0.5 and trial.node.plan.samplers[0].kv_cache_bytes is None


def test_a_resume_keeps_safe_mode_until_the_user_changes_it(tmp_path):
    trial = Trial(tmp_path, cuda_graphs_fail)
    trial.train()
    trial.resume("run.num_steps=3")
    trial.resume("run.num_steps=4", preset="srt")
    assert len(trial.warnings) == 1 and trial.is_safe
    trial.node.on_event = lambda name, **_: None
    trial.resume("run.num_steps=5", "run.safe_mode=auto")
    assert not trial.is_safe and trial.learner.gradient_checkpointing is True and trial.learner.deepspeed == {}


def test_an_engine_that_cannot_sleep_stays_awake_in_safe_mode(tmp_path, monkeypatch):
    async def sleep(self, level):
        raise RuntimeError("CUDA Error: invalid argument at cumem_allocator.cpp:145")

    monkeypatch.setattr(SimulatedVllm, "sleep", sleep)
    trial = Trial(tmp_path, overrides=[*SMALL_STEPS, "learner.lora.rank=16"])
    assert trial.train().num_steps == 2
    assert len(trial.warnings) == 1 and trial.is_safe and trial.node.failures == []


def underestimate(gigabytes):
    """Return a fault that makes each rank hold more memory than the planner expects."""

    def fault(trial, name, **_):
        if name == "rank start":
            rank = SimulatedRank.current.rank
            rank.gpu.book(rank._models, "unplanned", gigabytes * 1e9)

    return fault


def test_ranks_that_are_larger_than_planned_start_to_offload_before_an_engine_fails(tmp_path):
    trial = Trial(tmp_path, underestimate(20), SEVEN_B, ("h100", 8), overrides=())
    assert trial.train().num_steps == 2 and not trial.node.plan.offloads_learner
    [warning] = trial.warnings
    assert "now offloads" in warning and not trial.is_safe and trial.node.failures == []


def test_a_cache_that_does_not_fit_after_offloading_restarts_the_run_before_an_engine_fails(tmp_path):
    trial = Trial(tmp_path, underestimate(15), overrides=["rollout.prompts_per_step=16"])
    assert trial.train().num_steps == 2
    [warning] = trial.warnings
    assert "A waking engine needs" in warning and trial.is_safe and trial.node.failures == []


def test_running_out_of_memory_first_stops_the_learner_from_keeping_activations(tmp_path):
    def fault(trial, name, **_):
        if name == "update" and trial.learner.gradient_checkpointing is True:
            SimulatedRank.current.rank._recomputation = type("Tuned", (), {"num_kept": 9})
            raise torch.OutOfMemoryError("CUDA out of memory")

    trial = Trial(tmp_path, fault)
    trial.train()
    trial.resume("run.num_steps=3")
    [warning] = trial.warnings
    assert "learner.gradient_checkpointing=full" in warning and not trial.is_safe
    assert trial.learner.max_tokens_per_micro_batch == load_config("srt").learner.max_tokens_per_micro_batch


@pytest.mark.parametrize("override", ["run.safe_mode=never", "learner.max_restarts=0"])
def test_settings_can_forbid_the_restart(tmp_path, override):
    trial = Trial(tmp_path, overlapped_communication_fails)
    with pytest.raises(RankFailure, match="illegal memory access") as caught:
        trial.train(override)
    assert not trial.is_safe and "run.safe_mode=always may avoid" in " ".join(caught.value.__notes__)


def test_a_failure_that_safe_mode_does_not_avoid_ends_the_run(tmp_path):
    def fault(trial, name, **_):
        if name == "engine start":
            raise ResourceError(ILLEGAL_ACCESS)

    trial = Trial(tmp_path, fault)
    with pytest.raises(ResourceError, match="illegal memory access"):
        trial.train()
    assert trial.node.events.count("engine start") == 2


def test_a_configuration_error_does_not_trigger_safe_mode(tmp_path):
    def fault(trial, name, **_):
        raise ResourceError("ValueError: Unknown quantization method: fp9")

    trial = Trial(tmp_path, fault)
    with pytest.raises(ResourceError, match="fp9"):
        trial.train()
    assert trial.node.events == ["engine start"] and not trial.is_safe


def test_kills_a_signal_and_a_late_device_failure_do_not_trigger_safe_mode(tmp_path):
    def fail(trial):
        raise RuntimeError(ILLEGAL_ACCESS)

    todo = {
        0: lambda trial: trial.node.kill(lambda actor: isinstance(actor, SimulatedSampler)),
        1: lambda trial: trial.node.kill(lambda actor: isinstance(actor, SimulatedRank)),
        FIRST_STEPS + 1: fail,
        FIRST_STEPS + 2: lambda trial: os.kill(os.getpid(), signal.SIGTERM),
    }

    def fault(trial, name, request=None, **_):
        if name == "generate":
            todo.pop(request.required_version, lambda trial: None)(trial)

    trial = Trial(tmp_path, fault)
    with pytest.raises(Interrupted):
        trial.train("run.num_steps=20")
    assert not todo and not trial.is_safe and trial.warnings == []


@pytest.mark.parametrize("num_gpus", [1, 2])
def test_a_failed_transfer_names_the_setting_to_change(tmp_path, monkeypatch, num_gpus):
    def send(self, sending, models):
        failed = {one.sampler_id: "CUDA error: invalid device context" for one in sending.members}
        return TransferResult(receipts={}, failed=failed, lost={}, checksums={})

    monkeypatch.setattr(SimulatedConnection, "send", send)
    trial = Trial(tmp_path, gpus=("h100", num_gpus))
    with pytest.raises(WeightSyncError if num_gpus > 1 else QuorumError, match=r"set sync\.backend=gloo"):
        trial.train("rollout.restart.max_restarts=1")
    assert not trial.is_safe


@pytest.mark.ci
def test_checkpointing_is_turned_on_only_if_the_run_needs_it_and_the_user_left_it_unset(tmp_path):
    (preset := tmp_path / "lora.yaml").write_text(
        "learner: {lora: {rank: 16}}\nrollout: {max_completion_tokens: 3072}\ncluster: {device: cuda}"
    )
    trial = Trial(tmp_path)
    trial.node = GpuNode("NVIDIA GeForce RTX 4090", 24e9, 1, trial.node.shape)
    with pytest.raises(ResourceError, match="does not fit"):
        trial.train("learner.gradient_checkpointing=false", preset=preset)
    trial.train(preset=preset)
    assert "Quorum has set learner.gradient_checkpointing=true" in (trial.path / "run.log").read_text()
    trial.resume("run.num_steps=3", preset=preset)
    assert trial.learner.gradient_checkpointing is stored_config(trial.path).learner.gradient_checkpointing is True
    roomy = Trial(tmp_path / "roomy", gpus=("h100", 1))
    roomy.train(preset=preset)
    assert roomy.learner.gradient_checkpointing is False
