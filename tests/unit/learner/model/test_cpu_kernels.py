"""Tests the CPU's attention and norms against plain float32 computations."""

import copy
import importlib

import pytest

torch = pytest.importorskip("torch")

from quorum.learner.model.attention import Packing, packed_attention  # noqa: E402
from quorum.learner.model.norms import KNOWN_NORMS, use_fast_norms  # noqa: E402


def assert_only_rounding_differs(found, wanted, tolerance=0.01):
    for one, exact in zip(found, wanted, strict=True):
        assert (one.float() - exact).norm() <= tolerance * exact.norm()


def norm_class(name):
    family = name.removesuffix("RMSNorm").lower()
    return getattr(importlib.import_module(f"transformers.models.{family}.modeling_{family}"), name)


@pytest.mark.parametrize("name", sorted(KNOWN_NORMS))
@pytest.mark.parametrize(
    ("weights", "inputs", "tolerance"),
    [
        (torch.bfloat16, torch.bfloat16, 0.01),
        (torch.float32, torch.bfloat16, 0.01),
        (torch.float32, torch.float32, 1e-6),
    ],
    ids=["bfloat16", "autocast", "float32"],
)
def test_fast_norm_keeps_the_output_and_the_gradient(name, weights, inputs, tolerance):
    torch.manual_seed(0)
    plain = norm_class(name)(8).to(weights)
    torch.nn.init.normal_(plain.weight)
    fast, exact = copy.deepcopy(plain), copy.deepcopy(plain).float()
    use_fast_norms(fast)
    x, upstream = (3 * torch.randn(2, 1, 50, 4, 8)).to(inputs).requires_grad_()
    assert "forward" in vars(fast) and torch.equal(fast(x), plain(x))
    wide = x.float()
    wanted = torch.autograd.grad(exact(wide), (wide, exact.weight), upstream.float())
    assert_only_rounding_differs(torch.autograd.grad(fast(x), (x, fast.weight), upstream), wanted, tolerance)


def test_other_norms_are_not_replaced():
    layers = torch.nn.ModuleList([norm_class("Gemma2RMSNorm")(8), torch.nn.LayerNorm(8)])
    use_fast_norms(layers)
    assert not any("forward" in vars(layer) for layer in layers)


@pytest.mark.parametrize("has_hardware", [False, True])
@pytest.mark.parametrize("softcap", [None, 2.0])
def test_attention_in_bfloat16_matches_float32(monkeypatch, has_hardware, softcap):
    """The first tile keeps its probabilities, and those with more than 80 keys recompute them."""
    monkeypatch.setattr("quorum.learner.model.tiled_attention.has_bfloat16_products", lambda: has_hardware)
    torch.manual_seed(0)
    packing = Packing((70, 90, 5, 5), torch.device("cpu"), (-1, 0, 0, 2))
    states, upstream = [torch.randn(1, heads, 170, 16).bfloat16() for heads in (4, 2, 2)], torch.randn(1, 170, 4, 16)

    def results(dtype):
        inputs = [one.detach().to(dtype).requires_grad_() for one in states]
        output, _ = packed_attention(None, *inputs, None, packing=packing, softcap=softcap)
        return output, *torch.autograd.grad(output, inputs, upstream.to(dtype))

    assert_only_rounding_differs(results(torch.bfloat16), results(torch.float32))
