"""The real driver trains with the defaults on simulated GPUs, and the user gives only their number."""

import math

import pytest

from quorum.api import train
from tests.simulation.gpu_node import GpuNode, SimulatedRank
from tests.simulation.settings import SEVEN_B, SMALL, node_of
from tests.support.defaults import DEFAULTS
from tests.support.machines import gpus_of, inputs_for, use_cluster
from tests.support.published_models import shape_of

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]


def finish(node, folder, model, *overrides):
    words = [*inputs_for(folder, model), f"cluster.num_gpus={len(node.gpus)}", "run.num_steps=2", *overrides]
    with node.running():
        assert train(DEFAULTS, words, live=False).num_steps == 2
    assert node.failures == [] and not node.config.is_safe and "update" in node.events
    assert node.plan.total_gpus == len(node.gpus)


@pytest.mark.parametrize(
    ("model", "device", "gpus", "is_kubernetes"), [(SEVEN_B, "a100", 16, True), ("Qwen/Qwen2.5-32B", "h100", 64, False)]
)
def test_several_nodes_train_all_weights(tmp_path, monkeypatch, model, device, gpus, is_kubernetes):
    node = node_of(model, device, gpus)
    use_cluster(monkeypatch, gpus_of(device, node.gpus[0].total_bytes >> 20, gpus, has_rdma=not is_kubernetes))
    recipe = ["cluster.can_grow=true", "cluster.device=cuda"] if is_kubernetes else []
    finish(node, tmp_path, model, "cluster.address=auto", *recipe)
    assert not node.config.learner.lora.rank and node.config.rollout.prompts_per_step == 2 * gpus


@pytest.mark.parametrize(
    ("model", "gpus"), [("Qwen3.5-9B", 8), ("gpt-oss-20b", 8), ("Qwen3.6-27B", 64), ("Gemma 4 31B", 64)]
)
def test_reasoning_models_train_at_32768_tokens(tmp_path, monkeypatch, model, gpus):
    monkeypatch.setattr("quorum.orchestration.setup.preflight.check_torchvision", lambda *_: None)
    node = node_of(model, "h100", gpus)
    use_cluster(monkeypatch, gpus_of("h100", node.gpus[0].total_bytes >> 20, gpus))
    finish(node, tmp_path, model, "cluster.address=auto", "rollout.max_completion_tokens=32768")
    assert node.config.learner.offload == "none"
    assert bool(node.config.learner.lora.rank) == (model == "gpt-oss-20b"), "its full training needs 16 GPUs"


def test_auto_recomputes_activations_after_running_out_of_memory(tmp_path):
    node, tried = node_of(SMALL, "h200", 1), []

    def run_out_of_memory(name, **_):
        if name == "update":
            learner = SimulatedRank.current.rank.settings.config.learner
            tried.append((learner.gradient_checkpointing, learner.max_tokens_per_micro_batch))
            if not learner.gradient_checkpointing:
                raise MemoryError("out of memory")

    node.on_event = run_out_of_memory
    finish(node, tmp_path, SMALL, "run.safe_mode=never")
    (before, tokens), after = dict.fromkeys(tried)
    assert before is False and after == ("full", tokens)


def test_hybrid_model_on_24_gb_has_a_cache_block_for_each_sequence(tmp_path, monkeypatch):
    import torch
    from vllm.model_executor.layers.mamba.mamba_utils import MambaStateShapeCalculator
    from vllm.v1.kv_cache_interface import AttentionSpec, MambaSpec

    monkeypatch.setattr("quorum.orchestration.setup.preflight.check_torchvision", lambda *_: None)
    node, engines = GpuNode("RTX 4090", 24564 << 20, 1, shape_of("Qwen/Qwen3.5-4B"), host_bytes=64e9), set()
    node.on_event = lambda *_, **__: engines.update(node.engines.values())
    finish(node, tmp_path, "Qwen/Qwen3.5-4B")
    [engine] = engines

    # See `Platform._align_hybrid_block_size`. A block has one page for each of the model's 8 attention layers.
    shapes = MambaStateShapeCalculator.gated_delta_net_state_shape(
        tp_world_size=1, num_k_heads=16, num_v_heads=32, head_k_dim=128, head_v_dim=128, conv_kernel_size=4
    )
    state = MambaSpec(shapes=shapes, dtypes=(torch.bfloat16, torch.float32), block_size=-1).page_size_bytes
    unit = AttentionSpec(block_size=16, num_kv_heads=4, head_size=256, dtype=torch.bfloat16).page_size_bytes
    num_blocks = engine.sizes["kv_cache"] // (8 * unit * math.ceil(state / unit))
    assert 16 <= engine.arguments["max_num_seqs"] <= num_blocks < 1024
