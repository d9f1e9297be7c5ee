"""vLLM's CUDA IPC transfer to a sampler that shares GPUs with learner ranks. CUDA is faked."""

from __future__ import annotations

import pickle
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from quorum.sync.messages import TensorMeta
from quorum.sync.wire import raw_bytes

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]

META = TensorMeta("weight", "float32", (2, 3))


class Model(torch.nn.Linear):
    def load_weights(self, weights: Any) -> None:
        [(name, tensor)] = weights
        self.taken = name, tensor.tolist()


def test_each_worker_opens_the_handle_of_the_rank_on_its_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """All workers of a sampler get the same message, which holds the handles of several ranks."""
    from vllm.distributed.weight_transfer import packed_tensor
    from vllm.distributed.weight_transfer.ipc_engine import IPCTrainerWeightTransferEngine

    from quorum.rollout.transfer.receiver import IpcReceiver

    sent = [torch.full(META.shape, float(rank)) for rank in range(4)]
    handles = {f"GPU-{rank}": (rank, None, None, None, None, None, 0) for rank in range(4)}
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda index: SimpleNamespace(uuid=f"GPU-{2 + index}"))
    monkeypatch.setattr(packed_tensor, "rebuild_cuda_tensor", lambda rank, *_: raw_bytes(sent[rank]))
    messages: list[dict[str, Any]] = []
    rank_0 = SimpleNamespace(is_sender=True, client=SimpleNamespace(update_weights=messages.append))
    IPCTrainerWeightTransferEngine._do_send(
        rank_0, [META.name], [META.dtype], [[*META.shape]], handles, chunk_capacity=64, last=True
    )
    message = messages[0] | {"ipc_handles": pickle.dumps(messages[0]["ipc_handles"])}  # `VllmEngine` does the same.
    for worker in range(2):
        config, model = SimpleNamespace(parallel_config=None, model_config=None), Model(3, 2)
        receiver = IpcReceiver(None, config, torch.device("cuda", worker), model)
        receiver.init_transfer_engine(receiver.init_info_cls(packed=True))
        receiver.start_weight_update()
        receiver.receive_weights(receiver.parse_update_info(message))
        assert model.taken == (META.name, sent[2 + worker].tolist())
