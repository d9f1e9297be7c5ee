"""Learner ranks on the real stack: DeepSpeed over Gloo."""

from __future__ import annotations

import ctypes

import numpy as np
import psutil
import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from safetensors.torch import load_file  # noqa: E402

from quorum.host.machine import trim_heap  # noqa: E402
from quorum.learner import devices  # noqa: E402
from quorum.learner.rank import Rank  # noqa: E402
from quorum.sync.wire import checksum, raw_bytes  # noqa: E402
from tests.support.builders import make_group, make_scored  # noqa: E402
from tests.support.families import save_family  # noqa: E402
from tests.support.integration.learner_batches import STEPS, batches, distance, make_groups, read_weights  # noqa: E402
from tests.support.integration.learner_processes import Ranks, make_batch, make_config, make_model  # noqa: E402
from tests.support.kinds import others  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.timeout(240)]
ALONE = {"num_ranks": 1, "zero_stage": 0}
"""The single-rank baseline that every other layout must match."""


@pytest.mark.parametrize(
    ("zero_stage", "num_ranks"), [(2, 2), (3, 2), *others((0, 2), (1, 2), (0, 1), (1, 1), (2, 1), (3, 1))]
)
def test_every_layout_takes_the_same_three_steps(model, trained, zero_stage, num_ranks):
    weights, sums = trained(STEPS, num_ranks=num_ranks, zero_stage=zero_stage)
    assert sums[-1].grad_norm > 0
    assert distance(weights, trained(STEPS, **ALONE)[0], read_weights(model)) <= 1e-4


@pytest.mark.slow
def test_sharded_experts_train_identically_and_are_sent_in_checkpoint_format(tmp_path):
    save_family("glm4_moe", tmp_path / "start")
    exported, published = [], []
    for num_ranks, zero_stage in ((1, 0), (2, 3)):
        with Ranks(make_config(tmp_path / "start", num_ranks=num_ranks, zero_stage=zero_stage)) as ranks:
            for batch in batches(2):
                ranks.step(batch)
            exported.append(ranks.weights(tmp_path / f"{num_ranks}"))
            ranks.all("describe_version", 1, 0)
            published.append({name: sum_ for part in ranks.all("checksums", 1) for name, sum_ in part.items()})
        saved = load_file(tmp_path / f"{num_ranks}" / "model.safetensors")
        assert published[-1] == {name: checksum(raw_bytes(tensor)) for name, tensor in saved.items()}
    assert distance(exported[1], exported[0], read_weights(tmp_path / "start").float()) < 1e-3


@pytest.mark.parametrize("zero_stage", [2, *others(3)])
def test_a_fresh_learner_continues_a_saved_one_bit_for_bit(model, tmp_path, zero_stage):
    config = make_config(model, zero_stage=zero_stage, warmup_steps=4)
    first, second, third = batches()
    with Ranks(config) as ranks:
        ranks.step(first)
        ranks.save(tmp_path, {"step": 1})
        ranks.step(second)
        ranks.step(third)
        unbroken = ranks.weights(tmp_path / "unbroken")
    with Ranks(config) as ranks:
        assert ranks.all("load", str(tmp_path)) == [{"step": 1}, {"step": 1}]
        ranks.step(second)
        ranks.step(third)
        resumed = ranks.weights(tmp_path / "resumed")
    assert torch.equal(unbroken, resumed)


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_with_learning_rate_zero_nothing_drifts(model, tmp_path, precision):
    with Ranks(make_config(model, num_ranks=1, learning_rate=0.0, precision=precision)) as ranks:
        before = ranks.weights(tmp_path / "before")
        for batch in batches(2):
            ranks.step(batch)
        assert torch.equal(before, ranks.weights(tmp_path / "after"))


@pytest.mark.parametrize("zero_stage", [2, *others(0, 1, 3)])
def test_bfloat16_follows_float32(model, trained, zero_stage):
    weights, _ = trained(STEPS, zero_stage=zero_stage, precision="bfloat16", gradient_checkpointing=True)
    assert distance(weights, trained(STEPS, **ALONE)[0], read_weights(model)) <= 0.3


class HoardingRank(Rank):
    """A rank whose allocator keeps freed memory, as in a real run (`quorum.host.machine.KEPT_MEMORY`)."""

    def __init__(self, settings):
        super().__init__(settings)
        mmap_threshold, trim_threshold = -3, -1
        for parameter in (mmap_threshold, trim_threshold):
            ctypes.CDLL(None).mallopt(parameter, 1 << 30)

    def hoarded_bytes(self):
        process = psutil.Process()
        held = process.memory_info().rss
        trim_heap()
        return held - process.memory_info().rss


@pytest.mark.slow
def test_temporary_memory_of_model_loading_is_released(tmp_path):
    # 100 MB of experts, which are stacked during loading.
    sizes = {"hidden_size": 256, "moe_intermediate_size": 512, "num_experts": 32}
    save_family("qwen3_moe", tmp_path, **sizes)
    with Ranks(make_config(tmp_path, num_ranks=1), HoardingRank) as ranks:
        assert ranks.call(0, "hoarded_bytes") < 10e6


class ThreadedRank(Rank):
    def count_distinct_gradients(self):
        """Repeat the backward pass of an index with repeated entries, as for a shared prompt, on two threads."""
        torch.set_num_threads(2)
        hidden, positions = torch.randn(300, 960, requires_grad=True), torch.arange(600) % 7
        outer = torch.randn(600, 960)
        return len({torch.autograd.grad(hidden[positions], hidden, outer)[0].numpy().tobytes() for _ in range(30)})


@pytest.mark.slow
def test_gradients_on_several_cpu_threads_are_bitwise_reproducible(model):
    with Ranks(make_config(model, num_ranks=1), ThreadedRank) as ranks:
        assert ranks.call(0, "count_distinct_gradients") == 1


class SharedRank(Rank):
    """A rank that offloads after its start and between steps, as if it were colocated with a sampler."""

    def start(self, *address):
        started = super().start(*address)
        self.release_gpu_memory(offload=True)
        return started

    def step(self, orders, groups):
        sums = super().step(orders, groups)
        self.release_gpu_memory(offload=True)
        return sums

    def offloaded_bytes(self):
        return sum(buffer.numel() for buffer in self._offloader._buffers.values())


@pytest.mark.parametrize(
    ("precision", "zero_stage", "share"),
    [("bfloat16", 3, 18 / 2), *others(("bfloat16", 2, 12 / 2 + 2), ("float32", 3, 12 / 2 + 4 / 2), ("float32", 0, 8))],
)
def test_offloading_between_steps_does_not_change_the_results(model, tmp_path, precision, zero_stage, share):
    """`share` is the offloaded bytes per parameter: Adam's moments, masters, gradient shard and reference model."""
    config = make_config(
        model,
        num_ranks=2,
        zero_stage=zero_stage,
        precision=precision,
        kl={"coefficient": 0.1},
        old_logprobs="recompute",
    )
    weights = []
    for kind in (Rank, SharedRank):
        with Ranks(config, kind) as ranks:
            if kind is SharedRank:
                offloaded_at_start = ranks.all("offloaded_bytes")
            for step, batch in enumerate(batches()):
                ranks.step(batch)
                if step == 1:
                    ranks.save(tmp_path / f"{kind.__name__}-{precision}-{zero_stage}", {})
            weights.append(ranks.weights(tmp_path / kind.__name__))
            if kind is SharedRank:
                offloaded = ranks.all("offloaded_bytes")
    assert torch.equal(*weights)
    assert offloaded == pytest.approx([share * len(weights[0])] * 2, rel=0.1)
    moments = 8 / 2 if zero_stage else 8  # Only Adam's moments do not exist before the first update.
    assert offloaded_at_start == pytest.approx([(share - moments) * len(weights[0])] * 2, rel=0.1)


class RoomyRank(Rank):
    """A rank that selects its recomputed layers as if its GPU had room for one and a half layers' activations."""

    def start(self, *address):
        def spare_bytes(device):
            return int(1.5 * self._recomputation._bytes_per_token)

        devices.spare_bytes = spare_bytes
        started = super().start(*address)
        self._recomputation._num_tokens = 1  # Reserve no memory for larger micro-batches.
        return started

    def num_kept(self):
        return self._recomputation.num_kept


@pytest.mark.slow
@pytest.mark.parametrize("zero_stage", [3, 2])
def test_keeping_activations_does_not_change_the_results(tmp_path, zero_stage):
    deep = make_model(tmp_path / "deep", num_hidden_layers=4)
    config = make_config(deep, zero_stage=zero_stage, gradient_checkpointing=True)
    weights = []
    for kind in (Rank, RoomyRank):
        with Ranks(config, kind) as ranks:
            for batch in batches():
                ranks.step(batch)
            weights.append(ranks.weights(tmp_path / kind.__name__))
            if kind is RoomyRank:
                assert ranks.all("num_kept") == [2, 2]
    assert torch.equal(*weights)


def test_packing_and_dummies_do_not_change_the_step(model, tmp_path):
    """Unpacked batches, packed batches and more ranks than completions all give the same step within 1e-5."""
    batch, lonely = batches(1)[0], make_batch([make_scored(make_group([[5, 6, 7], [8]]), [1, 0])])
    results = []
    for num_ranks, max_tokens in ((1, 1), (1, 10_000), (2, 64)):
        with Ranks(make_config(model, num_ranks=num_ranks, zero_stage=2, max_grad_norm=1e9)) as ranks:
            sums = [ranks.step(batch, max_tokens), ranks.step(lonely, max_tokens)]
            results.append([(s.loss, s.grad_norm, s.mean("entropy"), s.mean("gap")) for s in sums])
    for other in results[1:]:
        assert np.asarray(other) == pytest.approx(np.asarray(results[0]), rel=1e-5)


@pytest.mark.slow
def test_measuring_kl_without_a_penalty_gives_the_same_value_and_leaves_training_unchanged(model, tmp_path):
    """This uses stage 3, where the reference model's forward pass is also a collective."""
    batch, results = make_batch(make_groups()), []
    for kl in ({}, {"measure": True}, {"coefficient": 1e-12}):
        with Ranks(make_config(model, zero_stage=3, learning_rate=1e-2, kl=kl, old_logprobs="recompute")) as ranks:
            sums = [ranks.step(batch) for _ in range(2)]
            results.append((sums[1].mean("kl"), ranks.weights(tmp_path / f"model-{len(results)}")))
    (unmeasured, plain), (measured, watched), (penalised, _) = results
    assert unmeasured == 0.0 and measured > 1e-3
    assert measured == pytest.approx(penalised, rel=1e-5)
    assert torch.equal(plain, watched)
