"""Tests of the random offsets that let small updates survive rounding to bfloat16."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch")

from quorum.configs.load import load_config  # noqa: E402
from quorum.errors import ConfigError  # noqa: E402
from quorum.sync.dither import dither_key, dithered  # noqa: E402
from quorum.sync.wire import merge_adapter  # noqa: E402


def base_weights(*shape):
    return (0.1 * torch.randn(shape, generator=torch.Generator().manual_seed(0))).bfloat16().float()


def test_every_bfloat16_value_rounds_back_to_itself():
    values = torch.arange(-(2**15), 2**15).short().view(torch.bfloat16).repeat(64)
    values = values[~values.isnan()]
    assert dithered(values.float(), 1).bfloat16().view(torch.int16).equal(values.view(torch.int16))


def test_zeros_and_precise_values_get_no_offset():
    values = torch.tensor([0.0, -0.0, float("inf"), 0.1, 1 / 3]).repeat(100)
    assert dithered(values, 1).equal(values)


def test_offsets_depend_on_the_seed_and_the_parameter_but_not_on_the_shard():
    weights = base_weights(3, 5000)
    whole = dithered(weights, dither_key(0, "a"))
    for start, end in ((0, 1), (1, 4096), (4096, 8192), (9001, 15000), (15000, 15000)):
        assert dithered(weights.flatten()[start:end], dither_key(0, "a"), start).equal(whole.flatten()[start:end])
    for other in (dither_key(1, "a"), dither_key(0, "b")):
        assert (dithered(weights, other) != whole).float().mean() > 0.99


@pytest.mark.parametrize("change", [2e-6, -2e-6])
def test_rounded_weights_follow_a_small_change_on_average(change):
    weights = base_weights(2000, 2000)

    def kept(masters):
        return float(((masters + change).bfloat16().double() - weights).mean() / change)

    assert kept(weights) < 0.02
    assert kept(dithered(weights, 7)) == pytest.approx(1, abs=0.05)


def test_a_dithered_merge_keeps_a_small_adapter():
    base, a, b = base_weights(2000, 2000), base_weights(8, 2000), 1e-4 * base_weights(2000, 8)

    def kept(b, key):
        merged = merge_adapter(base, a, b, 1.0, is_transposed=False, dither_key=key).bfloat16()
        return merged.double() - base

    change = (b @ a).double()
    assert not kept(0 * b, 7).any()
    assert (kept(b, None) * change).sum() / change.square().sum() < 0.05
    assert (kept(b, 7) * change).sum() / change.square().sum() == pytest.approx(1, abs=0.05)


def test_offsets_that_would_reach_an_export_are_refused():
    words = ["learner.precision=bfloat16", "rollout.dtype=float32"]
    assert load_config("short/sums-stable", words).dithers_masters
    with pytest.raises(ConfigError, match=r"set rollout\.dtype=bfloat16"):
        load_config("short/sums-stable", [*words, "learner.zero_stage=1"])
