"""Compares the planner's transfer buffers with the tensors that vLLM's packing code holds for real model shapes.

All tensors are on PyTorch's meta device, so they have sizes but no data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import itemgetter
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from quorum.bench.models import SHAPES, transformers_config
from quorum.configs.load import load_config
from quorum.learner.sync.transfer import PolicyWeights
from quorum.orchestration.planning.memory import TransferBytes, transfer_bytes
from quorum.orchestration.planning.shape import make_shape
from tests.gpu.rehearsal.update import PeakMemory
from tests.support.integration import fake_cuda

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("engine")]

GROUP = SimpleNamespace(device=torch.device("meta"), broadcast=lambda *_, **__: None)


class ShardedEngine:
    """Allocates the parameters that it gathers, as ZeRO-3 does."""

    device = torch.device("meta")

    @contextmanager
    def gathered(self, parameters: list[torch.Tensor]) -> Iterator[None]:
        shards = [parameter.data for parameter in parameters]
        for parameter in parameters:
            parameter.data = torch.empty_like(parameter)
        yield
        for parameter, shard in zip(parameters, shards, strict=True):
            parameter.data = shard


def peak_bytes(model: torch.nn.Module, call: Callable[[], object]) -> int:
    """Return the most bytes that `call` holds at a time, apart from the model."""
    with PeakMemory("meta") as memory:
        memory.hold([*model.parameters(), *model.buffers()])
        before = memory.now
        call()
    return memory.peak - before


def count_nccl(model: torch.nn.Module, weights: PolicyWeights) -> TransferBytes:
    from vllm.distributed.weight_transfer import packed_tensor

    size = weights.max_bytes
    specs = ((one.name, (one.shape, one.dtype)) for one in weights.metadata)

    def send() -> None:
        packed_tensor.packed_nccl_broadcast_producer(iter(weights), GROUP, 0, itemgetter(1), size)

    def receive() -> None:
        packed_tensor.packed_nccl_broadcast_consumer(specs, GROUP, 0, lambda _: None, size)

    return TransferBytes(peak_bytes(model, send), peak_bytes(model, receive))


def count_ipc(model: torch.nn.Module, weights: PolicyWeights, ipc: fake_cuda.FakeIpc) -> TransferBytes:
    from vllm.distributed.weight_transfer import packed_tensor

    chunks: list[Any] = []

    def send() -> None:
        chunks.extend(packed_tensor.packed_ipc_producer(iter(weights), "GPU", 0, itemgetter(1), weights.max_bytes))

    def receive() -> None:
        consumer = packed_tensor.PackedIpcConsumer(0, "GPU")
        for one in chunks:
            consumer.receive(one.ipc_handle, one.names, one.shapes, one.dtype_names, one.chunk_capacity, one.last)

    sender = peak_bytes(model, send)
    [buffer] = ipc.held.values()
    return TransferBytes(sender, peak_bytes(model, receive) - buffer.nbytes)  # The buffer is the sender's memory.


@pytest.mark.parametrize("backend", ["nccl", "ipc"])
@pytest.mark.parametrize("name", ["qwen2.5-1.5b", "qwen2.5-7b", "qwen2.5-14b", "qwen2.5-32b"])
def test_planned_buffers_cover_a_transfer(monkeypatch: pytest.MonkeyPatch, name: str, backend: str) -> None:
    from transformers import AutoModelForCausalLM

    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(transformers_config(SHAPES[name]), dtype=torch.bfloat16)
    _, ipc = fake_cuda.install(monkeypatch, "meta")
    config = load_config("srt", ["rollout.dtype=bfloat16", f"cluster.colocate={backend == 'ipc'}"])
    weights = PolicyWeights(model, ShardedEngine(), "bfloat16", config.sync.bucket_mib * 2**20)  # type: ignore[arg-type]
    counted = count_nccl(model, weights) if backend == "nccl" else count_ipc(model, weights, ipc)
    planned = transfer_bytes(config, make_shape(name, SHAPES[name]))
    assert counted.sender <= planned.sender and counted.receiver <= planned.receiver
