"""Weight transfers over NCCL and CUDA IPC with failing samplers, run on vLLM's real engines and a fake CUDA."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from quorum.errors import EngineTimeout, WeightSyncError
from quorum.learner.sync.transfer import PolicyWeights
from tests.support.integration import fake_cuda
from tests.support.integration.fake_cuda import PROCESS

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]

MakeRig = Callable[..., Any]
SHORT_SECONDS = 1.0
"""`deadlines.sync_seconds` in tests that wait for it. Other tests set it far above the rig's patience."""
MARGIN_SECONDS = 6.0
"""The rig's margin for late answers, and as much again for a busy machine."""


def plant_fault(rig: Any, sampler: Any, fault: str) -> None:
    """Make a sampler's last worker fail at its third chunk from now, and at every later one."""
    chunks = itertools.count(1)

    def strike() -> None:
        if next(chunks) < 3:
            return
        if fault == "refuses":
            raise RuntimeError("CUDA out of memory")
        if fault == "actor dies":
            sampler.actor.kill()
        elif fault == "engine dies":
            sampler.process.errored = True
        elif fault == "actor freezes":
            sampler.actor.state = "frozen"
        else:
            assert fault == "engine freezes"
        rig.hang()

    sampler.workers[-1].model.before_load = strike


def assert_learner_is_intact(rig: Any) -> None:
    assert len(set(rig.ranks.num_gathers)) == 1
    assert rig.nccl.misuses == []


@pytest.mark.parametrize(
    ("fault", "num_workers"),
    [
        *itertools.product(["actor dies", "engine dies", "refuses"], [1, 2]),
        ("actor freezes", 1),
        ("engine freezes", 2),
        ("actor freezes", 2),
        ("engine freezes", 1),
    ],
)
def test_nccl_transfer_ends_in_time_and_only_the_faulty_sampler_is_replaced(
    make_rig: MakeRig, fault: str, num_workers: int
) -> None:
    rig = make_rig("nccl", SHORT_SECONDS if "freezes" in fault else 60)
    healthy, faulty = rig.add_sampler(0, num_workers), rig.add_sampler(1, num_workers)
    rig.sync.publish(0)
    plant_fault(rig, faulty, fault)
    rig.sync.publish(1)
    assert max(seconds for _, seconds in rig.ranks.transfers) < SHORT_SECONDS + MARGIN_SECONDS
    assert list(rig.lost) == [faulty.sampler_id]
    assert ("sync.backend" in rig.lost[faulty.sampler_id]) == ("dies" not in fault), "advice that cannot help"
    assert ("CUDA out of memory" in rig.lost[faulty.sampler_id]) == (fault == "refuses")
    assert rig.has_weights(healthy)
    assert_learner_is_intact(rig)


def test_nccl_error_on_rank_0_is_retried_without_failing_the_learner(make_rig: MakeRig) -> None:
    rig = make_rig("nccl")
    samplers = [rig.add_sampler(slot) for slot in range(2)]

    def fail_once(communicator: fake_cuda.Communicator) -> None:
        if communicator.rank == 0 and len(communicator.buffers) == 5 and not rig.ranks.transfers:
            raise RuntimeError("NCCL error: remote process exited or there was a network error")

    rig.nccl.before_broadcast = fail_once
    rig.sync.publish(0)
    assert "network error" in rig.ranks.transfers[0][0].failed["s0"]
    assert all(map(rig.has_weights, samplers))
    assert_learner_is_intact(rig)


def test_run_ends_with_the_cause_if_every_nccl_sampler_refuses(make_rig: MakeRig) -> None:
    rig = make_rig("nccl")
    for slot in range(2):
        plant_fault(rig, rig.add_sampler(slot), "refuses")
    with pytest.raises(WeightSyncError, match="CUDA out of memory"):
        rig.sync.publish(0)
    assert_learner_is_intact(rig)


@pytest.mark.parametrize("num_workers", [1, 2])
def test_sampler_that_dies_before_joining_is_not_waited_for(make_rig: MakeRig, num_workers: int) -> None:
    rig = make_rig("nccl", join_seconds=30)
    healthy, dead = rig.add_sampler(0, num_workers), rig.add_sampler(1, num_workers)
    dead.actor.kill()
    rig.sync.publish(0)
    assert max(seconds for _, seconds in rig.ranks.transfers) < MARGIN_SECONDS
    assert list(rig.lost) == [dead.sampler_id] and rig.has_weights(healthy)
    assert_learner_is_intact(rig)


def test_slow_transfer_succeeds_while_each_bucket_is_in_time(make_rig: MakeRig) -> None:
    rig = make_rig("nccl", sync_seconds=3)
    sampler = rig.add_sampler(0)
    rig.ranks.before_gather = lambda: time.sleep(0.16)
    rig.sync.publish(0)
    assert [(delivery.failed, delivery.lost) for delivery, _ in rig.ranks.transfers] == [({}, {})]
    [(_, seconds)] = rig.ranks.transfers
    assert seconds > 6, "the transfer must outlast the timeout and the margin for late answers"
    assert rig.has_weights(sampler)


@pytest.mark.parametrize(("is_engine_frozen", "error"), [(False, WeightSyncError), (True, EngineTimeout)])
def test_sampler_stops_waiting_for_a_frozen_learner_after_one_bucket_timeout(
    make_rig: MakeRig, is_engine_frozen: bool, error: type[Exception]
) -> None:
    rig = make_rig("nccl", SHORT_SECONDS)
    sampler = rig.add_sampler(0)
    rig.sync.publish(0)
    if is_engine_frozen:
        rig.nccl.before_broadcast = lambda _: rig.hang()
    rig.ranks.connections[0].engine.client.start_weight_update()  # The learner announces an update and sends nothing.
    _, update = sampler.actor.calls[-1]
    assert isinstance(update.exception(SHORT_SECONDS + MARGIN_SECONDS).cause, error)
    assert sampler.actor.sampler._version == -1, "it must not serve undefined weights"


def test_twenty_membership_changes_leak_no_communicator(make_rig: MakeRig) -> None:
    rig = make_rig("nccl")
    rig.add_sampler(0, 2)
    guest = rig.add_sampler(1)
    for version in range(21):
        rig.alive = [rig.alive[0], guest] if version % 2 == 0 else rig.alive[:1]
        rig.sync.publish(version)
        assert all(map(rig.has_weights, rig.alive))
    assert len(rig.nccl.communicators) == 11 * 4 + 10 * 3
    assert len(rig.nccl.communicators) - rig.nccl.num_destroyed == 4, "rank 0 and each worker hold one"
    assert_learner_is_intact(rig)


def test_nccl_chunks_follow_the_bucket_size_and_not_the_largest_tensor(make_rig: MakeRig) -> None:
    rig = make_rig("nccl")
    rig.add_sampler(0)
    rig.sync.publish(0)
    assert [[size for _, size in one.buffers] for one in rig.nccl.communicators] == [[1024] * 44] * 2


CUTS = {
    "tensors end with their chunks": (256, 256, 512, 256),
    "tensors span several chunks": (700, 3, 1500, 255, 2),
    "only padding fits after a tensor": (253, 256, 1, 509),
    "empty tensors follow full chunks": (256, 0, 256, 0),
    "one chunk holds everything": (5, 7),
}
"""Models that differ in where their chunks of 256 values end, as the numbers of values in their tensors."""


@pytest.mark.parametrize("cut", CUTS)
@pytest.mark.parametrize(("backend", "slot"), [("nccl", 0), ("ipc", 0), ("ipc", 1)])
def test_ranks_stay_in_step_with_a_rank_that_has_no_sampler(
    make_rig: MakeRig, backend: str, slot: int, cut: str
) -> None:
    """The rig fails if one rank gathers parameters while the other is in any other collective."""
    rig = make_rig(backend, sizes=CUTS[cut])
    sampler = rig.add_sampler(slot)
    for version in range(2):
        rig.sync.publish(version)
        assert rig.has_weights(sampler)
    assert len(rig.ranks.transfers) == 2 and not rig.ipc.held
    assert_learner_is_intact(rig)


@pytest.mark.parametrize("backend", ["nccl", "ipc"])
def test_update_that_omits_a_parameter_is_refused(make_rig: MakeRig, backend: str) -> None:
    rig = make_rig(backend)
    rig.ranks.model.append(torch.zeros(4))  # The sampler will expect it, but the learner has planned its transfer.
    sampler = rig.add_sampler(0)
    rig.sync.publish(0)
    assert "did not load 1 parameters" in rig.lost[sampler.sampler_id] and not rig.ipc.held
    assert_learner_is_intact(rig)


@pytest.mark.parametrize("slot", [0, 1])
def test_only_the_rank_beside_a_replacement_shares_an_ipc_buffer(make_rig: MakeRig, slot: int) -> None:
    rig = make_rig("ipc")
    samplers = [rig.add_sampler(0), rig.add_sampler(1)]
    rig.sync.publish(0)
    rig.handle_failure(samplers[slot], "killed")
    replacement = rig.add_sampler(slot)
    rig.sync.publish(0)
    assert rig.has_weights(replacement)
    assert rig.ipc.opened[2:] == [slot] and not rig.ipc.held
    assert_learner_is_intact(rig)


@pytest.mark.parametrize("fault", ["actor dies", "engine dies", "refuses", "actor freezes"])
def test_ipc_transfer_ends_in_time_and_frees_the_faulty_samplers_buffer(make_rig: MakeRig, fault: str) -> None:
    rig = make_rig("ipc", SHORT_SECONDS if "freezes" in fault else 60)
    healthy, faulty = rig.add_sampler(0), rig.add_sampler(1)
    plant_fault(rig, faulty, fault)
    rig.sync.publish(0)
    assert max(seconds for _, seconds in rig.ranks.transfers) < SHORT_SECONDS + MARGIN_SECONDS
    assert healthy.sampler_id in rig.ranks.transfers[0][0].receipts and rig.has_weights(healthy)
    assert list(rig.lost) == [faulty.sampler_id] and not rig.ipc.held
    assert_learner_is_intact(rig)


def test_ipc_chunk_that_overtakes_its_update_waits_for_it(make_rig: MakeRig) -> None:
    rig = make_rig("ipc")
    sampler = rig.add_sampler(0, 2)
    sampler.actor.delays["update_weights"] = 0.3
    rig.sync.publish(0)
    assert len(rig.ranks.transfers) == 1 and rig.has_weights(sampler)


def test_ipc_chunk_of_a_refused_update_is_not_loaded_into_the_next_one(make_rig: MakeRig) -> None:
    rig = make_rig("ipc")
    sampler = rig.add_sampler(0, 2)
    send = rig.ranks.send

    def refuse_first_update(sending: Any) -> Any:
        sampler.actor.sampler._num_groups = 0 if rig.ranks.transfers else 1  # A busy sampler refuses updates.
        return send(sending)

    rig.ranks.send = refuse_first_update
    rig.sync.publish(0)
    assert [list(delivery.receipts) for delivery, _ in rig.ranks.transfers] == [[], ["s0"]]
    assert sum(sampler.workers[0].model.chunk_bytes) == sum(one.nbytes for one in rig.ranks.model.parameters())


class StreamRecorder(TorchDispatchMode):
    """Records the CUDA stream of every operation that is not a view."""

    def __init__(self) -> None:
        super().__init__()
        self.streams: list[fake_cuda.Stream] = []

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not function.is_view:
            self.streams.append(PROCESS.stream)
        return function(*args, **(kwargs or {}))


def test_weights_are_cast_and_packed_on_one_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    """`read_parts` relies on this, because it neither waits for its casts nor protects their memory."""
    from vllm.distributed.weight_transfer.packed_tensor import packed_nccl_broadcast_producer

    fake_cuda.install(monkeypatch)
    model = torch.nn.ParameterList(torch.zeros(128) for _ in range(40))
    engine: Any = SimpleNamespace(device=torch.device("cuda"), gathered=lambda _: contextlib.nullcontext())
    weights = PolicyWeights(model, engine, "bfloat16", 2048)
    group = SimpleNamespace(device=torch.device("cpu"), broadcast=lambda *_, **__: None)
    with StreamRecorder() as recorder:
        packed_nccl_broadcast_producer(iter(weights), group, 0, lambda named: named[1], 2048)
    assert len(recorder.streams) >= 80 and set(recorder.streams) == {PROCESS.default_stream}
