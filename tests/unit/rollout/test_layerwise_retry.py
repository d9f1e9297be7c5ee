"""A retried weight update under vLLM's layerwise reload, which samplers with quantized weights use."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]


class Model(torch.nn.Linear):
    """One layer of two equally large tensors."""

    def __init__(self) -> None:
        super().__init__(1, 4)

    def load_weights(self, weights: Any) -> None:
        for name, value in weights:
            parameter = getattr(self, name)
            parameter.weight_loader(parameter, torch.full(parameter.shape, value))


def test_tensors_of_an_interrupted_update_do_not_count_toward_the_retry() -> None:
    from vllm.model_executor.model_loader.reload import record_metadata_for_reloading

    from quorum.rollout.transfer.receiver import GlooReceiver

    model = Model()
    record_metadata_for_reloading(model)
    receiver = GlooReceiver(None, SimpleNamespace(parallel_config=None, model_config=None), torch.device("cpu"), model)
    receiver.start_weight_update()
    model.load_weights([("bias", 1.0)])
    receiver.start_weight_update()
    model.load_weights([("weight", 2.0), ("bias", 2.0)])
    receiver.finish_weight_update()
    assert model.weight.flatten().tolist() == model.bias.tolist() == [2.0] * 4
