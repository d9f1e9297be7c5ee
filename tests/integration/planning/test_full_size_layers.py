"""Tests that the traced activation memory of full-size models grows linearly with the length."""

import pytest
import torch
import transformers
from torch.utils._pytree import tree_leaves

from quorum.learner import devices
from quorum.learner.model.fake_tensors import FakeOperations
from quorum.learner.model.layer_trace import Tracer
from scripts.model_table import MODELS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize(
    ("model", "has_kernels"),
    [
        ("Qwen3.5-9B", True),
        ("Gemma 4 31B", True),
        ("Gemma 4 31B", False),
        ("gpt-oss-20b", True),
        ("gpt-oss-20b", False),
    ],
)
def test_full_size_layers_need_linear_memory_up_to_32000_tokens(monkeypatch, model, has_kernels):
    monkeypatch.setattr(devices, "disabled_kernels", set() if has_kernels else set(devices.ON_BY_DEFAULT))
    tracer = Tracer(transformers.AutoConfig.for_model(**MODELS[model]), "bfloat16", "cuda")
    peaks, written, dispatch = [], [], FakeOperations.__torch_dispatch__

    def count_written_bytes(self, operator, *arguments):
        result = dispatch(self, operator, *arguments)
        if not operator.is_view and "view" not in operator.__name__:
            written[-1] += sum(one.nbytes for one in tree_leaves(result) if torch.is_tensor(one))
        return result

    monkeypatch.setattr(FakeOperations, "__torch_dispatch__", count_written_bytes)
    for length in (4001, 32001):  # Odd lengths keep activations from having the shape of a weight.
        written.append(0)
        peaks.append(tracer.trace(length).peak)
    ratios = [long / short for short, long in zip(*peaks, strict=True)]
    assert max(ratios) <= 10
    if model == "Qwen3.5-9B":  # The backward pass of transformers' own code would write quadratically many bytes.
        assert written[0] < written[1] <= 10 * written[0]
