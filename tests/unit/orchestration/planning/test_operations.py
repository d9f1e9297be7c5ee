"""Tests that compare the planner's count of FLOPs with the work that the learner's own code does."""

from __future__ import annotations

from dataclasses import replace

import pytest

from quorum.configs.load import load_config
from quorum.learner.micro_batches import Row, computed_tokens, plan_rows
from quorum.orchestration.planning.estimate import Planner
from quorum.orchestration.planning.fit_suggestions import Hardware
from quorum.orchestration.planning.operations import learner_flops_per_token, recomputed_layers
from quorum.orchestration.planning.shape import PUBLISHED, find_device, known_device, make_shape, model_sizes
from tests.support.resolving import with_gpu_layout


@pytest.fixture(scope="module")
def large():
    return make_shape("7B", PUBLISHED["qwen2.5-7b"])


@pytest.mark.slow
@pytest.mark.parametrize(("prompt", "recomputed"), [(24, 3), (2, 0), (24, 0)])
def test_counted_matrix_products_match_those_of_a_real_update(monkeypatch, prompt, recomputed):
    """The prompt of 24 tokens is shared among completions, and that of 2 tokens is too short to be shared."""
    torch = pytest.importorskip("torch")
    from torch.utils.flop_counter import FlopCounterMode

    from quorum.bench.models import random_model
    from quorum.learner.devices import DEVICES
    from quorum.learner.model.head import FusedHead
    from quorum.learner.model.packed import collate
    from quorum.learner.model.policy import Forward, Policy
    from tests.support.builders import make_group, make_prompt

    length, count, sizes = 40, 32, model_sizes(32, 96, 4, 2, 1, 256)
    limit = 256 if prompt == 24 else 4 * 42
    monkeypatch.setitem(DEVICES, "cuda", DEVICES["cuda"]._replace(max_logits=50 * 256))
    model = random_model(sizes, "float32", "cpu").train()
    model.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": True})
    for layer in model.model.layers[recomputed:]:
        layer.gradient_checkpointing = False
    policy = Policy(model, temperature=1.0)
    policy.fused_head = FusedHead(1.0, 50)
    forward = Forward(policy, policy, torch.device("cpu"))
    group = make_group([[4] * length] * count, prompt=make_prompt(token_ids=[3] * prompt))
    [micro_batches] = plan_rows([Row(0, i, prompt + length, prompt) for i in range(count)], 1, limit)
    with FlopCounterMode(display=False) as counter:
        for rows in micro_batches:
            batch = collate(rows, {0: group}, computed_tokens(rows))
            with torch.no_grad():
                forward(batch)  # This stands for the reference model.
            forward(batch)[0].sum().backward()
    by_operation = counter.get_flop_counts()["Global"]
    counted = by_operation[torch.ops.aten.mm] + by_operation[torch.ops.aten.addmm]
    config = load_config("srt", [f"data.max_prompt_tokens={2 * prompt}", f"learner.max_tokens_per_micro_batch={limit}"])
    without_attention = replace(make_shape("tiny", sizes), mixers=())
    planned = count * length * learner_flops_per_token(config, without_attention, length, recomputed)
    assert planned == pytest.approx(counted, rel=0.03)


def test_layers_are_recomputed_only_where_memory_is_short(large):
    config = with_gpu_layout(load_config("srt"), 8)
    assert [recomputed_layers(config, large, size) for size in (1e9, 80e9, 141e9, float("inf"))] == [27, 21, 9, 0]
    assert recomputed_layers(load_config("srt", ["learner.gradient_checkpointing=false"]), large, 1e9) == 0


def test_a_slow_network_adds_the_time_of_zeros_traffic_only_between_nodes(large):
    def added_seconds(gpus_per_node):
        fast = Hardware(gpus=8, gpu_bytes=80e9, gpus_per_node=gpus_per_node, device=find_device("h100"))
        first, second = (Planner(large, one, None, 900).step(config) for one in (replace(fast, network=12.5e9), fast))
        return first.learn_seconds - second.learn_seconds

    config = with_gpu_layout(load_config("srt"), 8)
    # Each of five micro-batches has three gathers and one reduction. The update's KL needs one more gather.
    sent = 7 / 8 * (5 * (3 * 2 + 4) + 2) * large.num_parameters
    assert added_seconds(4) == pytest.approx(sent / 12.5e9 - sent / 200e9)
    assert added_seconds(8) == 0


@pytest.mark.parametrize(("overrides", "seconds"), [([], 9e-6), (["rollout.stop=[Question]"], 16e-6)])
def test_the_host_limits_a_small_models_sampler_on_any_number_of_gpus(overrides, seconds):
    """Stop strings turn multi-step decoding off."""
    hardware = Hardware(gpus=8, gpu_bytes=180e9, device=find_device("b200"))
    planner = Planner(make_shape("0.5B", PUBLISHED["qwen2.5-0.5b"]), hardware, None, 100)
    rates = planner.rates(load_config("srt", ["rollout.tensor_parallel_size=2", *overrides]))
    assert seconds <= rates.token_seconds < 1.5 * seconds
    assert rates.sampler_tokens_per_second < 1 / seconds


@pytest.mark.parametrize(
    ("name", "key"),
    [
        ("NVIDIA H100 80GB HBM3", "h100"),
        ("NVIDIA H100 PCIe", "h100-pcie"),
        ("NVIDIA A100-PCIE-40GB", "a100-pcie-40gb"),
        ("NVIDIA H20", "h20"),
        ("NVIDIA GB200", "gb200"),
        ("NVIDIA L40", None),
    ],
)
def test_a_gpu_gets_the_most_specific_data_sheet(name, key):
    assert known_device(name) == (key and find_device(key))
