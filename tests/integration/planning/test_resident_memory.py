"""Compares the memory that a real rank holds between updates with the planner's estimate and the simulated rank's.

A colocated engine gets all GPU memory that the planner does not reserve for the rank, so an estimate that is too low
ends a run. The simulated GPU finds such a fault only if its ranks hold what real ranks hold.
"""

from __future__ import annotations

from functools import partial

import pytest

pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.learner.memory import CpuOffloader
from quorum.orchestration.planning.memory import learner_memory, offloadable_bytes
from quorum.orchestration.planning.shape import read_shape
from tests.simulation import gpu_node
from tests.support.integration.learner_batches import batches
from tests.support.integration.learner_probes import ResidentRank
from tests.support.integration.learner_processes import Ranks, make_config, make_model

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(400), pytest.mark.xdist_group("engine")]

LARGEST_ERROR = 0.01
SCALED = {"zero_optimization": {"reduce_bucket_size": 100_000, "stage3_param_persistence_threshold": 500}}
"""DeepSpeed's sizes, scaled down to the tiny model. By default, ZeRO-3 would keep all of its parameters gathered."""
HALF, KL, LORA = {"precision": "bfloat16"}, {"kl": {"coefficient": 0.1}}, {"lora": {"rank": 8}}
CRITIC = {"algorithm": {"name": "ppo"}}
LAYOUTS = {
    "stage 0, one rank, reference": {"zero_stage": 0, "num_ranks": 1, **KL},
    "stage 1, bfloat16": {"zero_stage": 1, **HALF},
    "stage 2, critic": {"zero_stage": 2, **CRITIC},
    "stage 2, bfloat16, reference": {"zero_stage": 2, **HALF, **KL},
    "stage 2, bfloat16, one rank, LoRA": {"zero_stage": 2, "num_ranks": 1, **HALF, **LORA},
    "stage 3, average": {"zero_stage": 3, "kl": {"coefficient": 0.1, "reference": "average"}},
    "stage 3, bfloat16, one rank, critic": {"zero_stage": 3, "num_ranks": 1, **HALF, **CRITIC},
    "stage 3, bfloat16, reference": {"zero_stage": 3, **HALF, **KL},
    "stage 3, bfloat16, LoRA": {"zero_stage": 3, **HALF, **LORA, **KL},
}


@pytest.fixture(scope="module")
def config_of(tmp_path_factory):
    model = make_model(tmp_path_factory.mktemp("model"), hidden_size=128, num_hidden_layers=3)
    return partial(make_config, model, deepspeed=SCALED)


def real_bytes(config, directory):
    """Return a real rank's bytes after a start, an update and a load, each as (before the offload, after it)."""

    def measure(ranks):
        before = max(ranks.all("resident_bytes"))
        ranks.all("release_gpu_memory", True)
        ranks.all("describe_version", 1, 0)
        ranks.all("checksums", 1)  # The samplers receive the weights while the rank is offloaded.
        return before, max(ranks.all("resident_bytes"))

    first, second = batches(2)
    with Ranks(config, ResidentRank) as ranks:
        found = {"start": measure(ranks)}
        ranks.step(first)
        found["update"] = measure(ranks)
        ranks.save(directory)
        unbroken = ranks.step(second)
    with Ranks(config, ResidentRank) as ranks:
        ranks.all("load", str(directory))
        found["load"] = measure(ranks)
        assert ranks.step(second).grad_norm == unbroken.grad_norm > 0
    return found


def simulated_bytes(config, directory):
    """Return the figures of `real_bytes` for the simulated models."""
    node = gpu_node.GpuNode("gpu", 1e9, 1, read_shape(config.model))
    node.config, [gpu] = config, node.gpus

    def held(models):
        return sum(size for (owner, _), size in gpu.bookings().items() if owner is models)

    def measure(models):
        gpu.free(models, "torch's cache")
        before, offloader = held(models), CpuOffloader()
        offloader.offload(models.idle())
        after = held(models)
        offloader.restore()
        return before, after

    new, resumed = (gpu_node.SimulatedModels(node, gpu, None) for _ in range(2))
    new.allocate(with_moments=False)
    found = {"start": measure(new)}
    new.run(None, None)
    found["update"] = measure(new)
    new.save(None, directory, {})
    resumed.load(directory, {})
    return found | {"load": measure(resumed)}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_planner_and_simulator_hold_what_a_real_rank_holds(config_of, layout, tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_node, "SCALE", 1)
    config = config_of(**LAYOUTS[layout])
    memory = learner_memory(config, read_shape(config.model), on_gpu=True)
    always = memory.during("always")
    offloaded = always - offloadable_bytes(memory, config.learner)
    real, simulated = real_bytes(config, tmp_path / "real"), simulated_bytes(config, tmp_path / "simulated")
    for moment, measured in real.items():
        assert simulated[moment] == pytest.approx(measured, rel=LARGEST_ERROR), moment
        assert offloaded == pytest.approx(measured[1], rel=LARGEST_ERROR), moment
        if moment != "start":  # The plan includes Adam's moments, which a new rank does not have yet.
            assert always == pytest.approx(measured[0], rel=LARGEST_ERROR), moment


@pytest.mark.parametrize(("zero_stage", "precision"), [(1, "float32"), (2, "bfloat16"), (3, "bfloat16")])
def test_planner_counts_the_state_of_an_optimizer_on_the_host(config_of, zero_stage, precision):
    """A CPU rank has no separate device, so only the sum of device memory and host memory can be compared."""
    config = config_of(zero_stage=zero_stage, precision=precision, offload="optimizer")
    parts = learner_memory(config, read_shape(config.model), on_gpu=True).parts
    with Ranks(config, ResidentRank) as ranks:
        ranks.step(batches(1)[0])
        measured = max(ranks.all("resident_bytes"))
    assert sum(part.num_bytes for part in parts if part.phase == "always") == pytest.approx(measured, rel=LARGEST_ERROR)
