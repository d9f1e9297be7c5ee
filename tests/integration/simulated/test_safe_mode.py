"""The real driver survives injected device failures on a simulated GPU node, and ignores other failures."""

from __future__ import annotations

import os
import re
import signal
import time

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
from quorum.orchestration.setup.checked_run import check_run
from quorum.rollout.engines.vllm_options import engine_arguments
from tests.simulation.gpu_node import GpuNode, SimulatedConnection, SimulatedRank, SimulatedSampler, SimulatedVllm
from tests.simulation.settings import NO_GUARD, SEVEN_B, SMALL, node_of, overrides_for
from tests.support.defaults import DEFAULTS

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
    def has_cuda_graphs(self):
        """Whether the newest engine may use CUDA graphs."""
        *_, newest = (one.instance for one in self.node.actors if type(one.instance) is SimulatedSampler)
        return not engine_arguments(newest._settings).get("enforce_eager")

    @property
    def warnings(self):
        """The logged warnings, except for notes on settings, alarms and plain restarts of the learner."""
        lines = (self.path / "run.log").read_text().splitlines()
        unrelated = re.compile(r"monitoring|driver\.training|step_report|Restarting the learner \(restart")
        return [line for line in lines if " WARNING quorum.orchestration." in line and not unrelated.search(line)]

    @property
    def is_safe(self):
        return stored_config(self.path).is_safe


@pytest.fixture
def sleeping_engine(monkeypatch):
    """Leave no room beside the training rank outside safe mode, so that the engine sleeps and takes a large share."""
    monkeypatch.setattr("quorum.orchestration.planning.gpu_budget.LEARNER_FACTOR", 100)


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


def another_program_holds_memory(trial, name, sampler=None, **_):
    if name == "engine start" and trial.node.engines[sampler].arguments["gpu_memory_utilization"] > 0.5:
        raise ResourceError("ValueError: Free memory on device cuda:0 (44/80 GiB) on startup is less than desired")


@pytest.mark.parametrize(
    ("fault", "part"),
    [
        (cuda_graphs_fail, "engine"),
        (replay_of_cuda_graphs_fails, "engine"),
        (overlapped_communication_fails, "learner"),
        (rank_fails_at_start, "learner"),
        (another_program_holds_memory, "memory"),
    ],
)
@pytest.mark.usefixtures("sleeping_engine")
def test_a_device_failure_turns_on_only_the_part_of_safe_mode_that_avoids_it(tmp_path, fault, part):
    trial = Trial(tmp_path, fault)
    assert trial.train("learner.lora.rank=16").num_steps == 2  # LoRA leaves most of the GPU to the engine.
    [warning] = trial.warnings
    assert "restarts in safe mode" in warning and "cuda" in warning.partition("The failure was")[2].lower()
    assert stored_config(trial.path).safe_parts == (part,) and read_info(trial.path).incarnation == 1
    assert (trial.learner.gradient_checkpointing == "full") == (part == "learner")
    assert trial.has_cuda_graphs == (part != "engine")
    assert (trial.node.plan.samplers[0].gpu_share <= 0.5) == (part == "memory")
    assert trial.node.events.count("engine start") == (1 if part == "learner" else 2)


@pytest.mark.parametrize("event", ["engine start", "rank start"])
@pytest.mark.slow
def test_a_delayed_first_start_is_repeated_with_cuda_graphs(tmp_path, event):
    def fault(trial, name, **_):
        is_late = name == event and trial.node.events.count(event) == 1
        if name == "engine start":
            trial.node.engine_start_seconds = 60 if is_late else 0
        elif is_late:
            time.sleep(60)

    trial = Trial(tmp_path, fault)
    assert trial.train("deadlines.start_seconds=3").num_steps == 2
    assert trial.node.events.count(event) == 2 and trial.has_cuda_graphs and not trial.is_safe


@pytest.mark.slow
def test_the_replacement_of_a_starting_sampler_has_the_full_timeout(tmp_path):
    def fault(trial, name, **_):
        if name == "engine start":
            time.sleep(4)
            kill_at_start(name, times=1)(trial, name)

    trial = Trial(tmp_path, fault)
    trial.train("deadlines.start_seconds=7")
    assert trial.node.events.count("engine start") == 2 and read_info(trial.path).incarnation == 0


def kill_at_start(event, times):
    """Return a fault that kills the worker in each of the first `times` starts of an engine or a rank."""

    def fault(trial, name, **_):
        if name == event and trial.node.events.count(event) <= times:
            kind = SimulatedRank if event == "rank start" else SimulatedSampler
            trial.node.kill(lambda actor: isinstance(actor, kind))

    return fault


@pytest.mark.parametrize(("event", "other"), [("engine start", "rank start"), ("rank start", "engine start")])
def test_only_the_worker_that_is_killed_while_it_starts_is_replaced(tmp_path, event, other):
    trial = Trial(tmp_path, kill_at_start(event, times=3))
    assert trial.train("rollout.restart.backoff_seconds=0").num_steps == 2
    assert trial.node.events.count(event) == 4 and trial.node.events.count(other) == 1
    assert not trial.is_safe and trial.node.failures == []


@pytest.mark.parametrize("event", ["engine start", "rank start"])
@pytest.mark.slow
def test_a_worker_that_is_killed_in_every_start_ends_the_run_with_the_next_command(tmp_path, event):
    trial = Trial(tmp_path, kill_at_start(event, times=99))
    with pytest.raises(QuorumError, match="quorum train --resume"):
        trial.train("rollout.restart.backoff_seconds=0")
    assert trial.node.events.count(event) == 4


def test_a_resume_keeps_safe_mode_until_the_user_changes_it(tmp_path):
    trial = Trial(tmp_path, cuda_graphs_fail)
    trial.train()
    trial.resume("run.num_steps=3")
    trial.resume("run.num_steps=4", preset="srt")
    assert len(trial.warnings) == 1 and not trial.has_cuda_graphs
    assert (trial.path / "run.log").read_text().count('run.safe_mode=["engine"], because a worker failed') == 2
    trial.node.on_event = lambda name, **_: None
    trial.resume("run.num_steps=5", "run.safe_mode=auto")
    assert not trial.is_safe and trial.has_cuda_graphs


@pytest.mark.usefixtures("sleeping_engine")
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
    assert trial.node.events.count("engine start") == 3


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


@pytest.mark.slow
def test_checkpointing_is_turned_on_only_if_the_run_needs_it_and_the_user_left_it_unset(tmp_path):
    (preset := tmp_path / "lora.yaml").write_text(
        "learner: {lora: {rank: 16}}\nrollout: {max_completion_tokens: 8192}\ncluster: {device: cuda}"
    )
    trial = Trial(tmp_path)
    trial.node = GpuNode("NVIDIA GeForce RTX 4090", 24e9, 1, trial.node.shape)
    with trial.node.running():
        kept = check_run(preset, [*trial.words, "learner.gradient_checkpointing=false"], purpose="preview")
    assert kept.config.learner.gradient_checkpointing is False
    assert any("activations exceed the memory" in note for note in kept.checked.notes)
    trial.train(preset=preset)
    assert "Quorum has set learner.gradient_checkpointing=true" in (trial.path / "run.log").read_text()
    trial.resume("run.num_steps=3", preset=preset)
    assert trial.learner.gradient_checkpointing is stored_config(trial.path).learner.gradient_checkpointing is True
    roomy = Trial(tmp_path / "roomy", gpus=("h100", 1))
    roomy.train(preset=preset)
    assert roomy.learner.gradient_checkpointing is False


@pytest.mark.slow
@pytest.mark.parametrize("event", ["engine start", "generate"])
def test_auto_drops_its_tensor_parallelism_after_a_failure_and_a_resume_keeps_that(tmp_path, event):
    def fault(trial, name, **_):
        if name == event and trial.node.config.rollout.tensor_parallel_size > 1:
            raise ResourceError(ILLEGAL_ACCESS if event == "generate" else "ValueError: cannot split the model")

    trial = Trial(tmp_path, fault, SEVEN_B, ("h100", 4))
    assert trial.train(preset=DEFAULTS).num_steps == 2
    assert any("tensor_parallel_size=1 rollout.num_samplers=4" in line for line in trial.warnings)
    assert trial.resume("run.num_steps=3", preset=DEFAULTS).num_steps == 3
    assert [one.tensor_parallel_size for one in trial.node.plan.samplers] == [1] * 4
    assert trial.has_cuda_graphs and not trial.is_safe and trial.node.failures == []
    with pytest.raises(QuorumError):  # A user's value is never replaced.
        trial.resume(
            "run.num_steps=4",
            "rollout.tensor_parallel_size=4",
            "rollout.num_samplers=1",
            "run.safe_mode=never",
            "rollout.restart.max_restarts=0",
        )
