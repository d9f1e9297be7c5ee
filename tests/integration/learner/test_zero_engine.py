"""What the learner relies on in DeepSpeed, checked on a module whose gradients are known exactly."""

from __future__ import annotations

import math

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.configs.schema import LearnerSection  # noqa: E402
from quorum.configs.sections import changed  # noqa: E402
from quorum.errors import NonFiniteLoss  # noqa: E402
from quorum.learner.rank import Rank  # noqa: E402
from quorum.learner.zero import ZeroEngine, local_shard, to_universal  # noqa: E402
from tests.support.integration.learner_processes import Ranks, make_config  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.timeout(240)]

UPDATES = [["ab", "ab"], ["a", "ab"], ["ab", "a"], ["a", "a"], ["a", "ab", "a"]]
"""For each update, the experts that each of its micro-batches uses."""
LAYOUTS = [(2, "none"), (2, "optimizer"), (3, "none"), (3, "optimizer")]


class Experts(torch.nn.Module):
    """Two experts. Each use of an expert adds a gradient of norm 1 to its weight."""

    _keep_in_fp32_modules_strict = ["b.weight"]  # Models such as DeepSeek-V3 list their routers here.

    def __init__(self):
        super().__init__()
        self.a, self.b = (torch.nn.Linear(16, 1, bias=False) for _ in range(2))

    def forward(self, used):
        inputs = torch.full((16,), 0.25, dtype=torch.bfloat16)
        return sum(getattr(self, name)(inputs.to(getattr(self, name).weight.dtype)).float().sum() for name in used)


def make_engine(zero_stage, offload="none", precision="bfloat16"):
    section = LearnerSection(zero_stage=zero_stage, num_ranks=1, precision=precision, offload=offload)
    return ZeroEngine(Experts(), section, "cpu")


def accumulate(engine, micro_batches):
    with engine.accumulation():
        for count, used in enumerate(micro_batches, 1):
            engine.backward(engine.forward(used), is_last=count == len(micro_batches))


class ExpertsRank(Rank):
    """A rank that trains `Experts` in its process group."""

    def gradient_norms(self, layout, precision, discards):
        engine, norms = make_engine(*layout, precision), []
        for micro_batches in UPDATES:
            if discards:
                accumulate(engine, ["ab"])
                engine.discard()
            accumulate(engine, micro_batches)
            norms.append(engine.step(1e-3))
        return norms

    def norms_around(self, factor):
        """Return the results of a step whose loss is multiplied by `factor`, and of a normal step after it."""
        engine, results = make_engine(2), []
        for scale in (factor, 1.0):
            with engine.accumulation():
                engine.backward(engine.forward("a") * scale + engine.forward("b"), is_last=True)
            is_finite = engine.has_finite_gradient()
            try:
                results.append((is_finite, round(engine.step(1e-3), 3)))
            except NonFiniteLoss:
                results.append((is_finite, None))
        return results

    def collective_timeout(self):
        group = make_engine(2)._engine.seq_data_parallel_group
        return group._get_backend(torch.device("cpu")).options._timeout.total_seconds()

    def weight_dtypes(self, layout):
        return {local_shard(parameter).dtype for parameter in make_engine(*layout).trained().values()}

    def convert_and_list_builds(self, directory):
        from deepspeed.ops.op_builder import AsyncIOBuilder

        engine, builds = make_engine(2), []
        accumulate(engine, ["ab"])
        engine.step(1e-3)
        from quorum.learner.checkpoint_writer import CheckpointWriter

        engine.save(CheckpointWriter(budget_bytes=0), directory / "saved", {})
        AsyncIOBuilder.is_compatible = lambda *_: builds.append("async_io")  # Even this check runs the compiler.
        to_universal(directory / "saved", directory / "converted")
        return builds


@pytest.fixture(scope="module")
def rank(model):
    with Ranks(make_config(model, num_ranks=1), ExpertsRank) as ranks:
        yield ranks


@pytest.mark.parametrize("discards", [False, True])
@pytest.mark.parametrize("precision", ["bfloat16", "float32"])
@pytest.mark.parametrize("layout", LAYOUTS, ids=str)
def test_parameter_gets_gradients_only_from_the_micro_batches_that_use_it(rank, layout, precision, discards):
    """With `discards`, a gradient of both experts is discarded before each update."""
    expected = [math.hypot(*("".join(update).count(name) for name in "ab")) for update in UPDATES]
    assert rank.call(0, "gradient_norms", layout, precision, discards) == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize("factor", [math.nan, math.inf, -math.inf])
def test_a_single_rank_skips_a_step_with_one_non_finite_gradient(rank, factor):
    assert rank.call(0, "norms_around", factor) == [(False, None), (True, 1.414)]


@pytest.mark.parametrize("layout", LAYOUTS, ids=str)
def test_all_weights_are_bfloat16_in_every_layout(rank, layout):
    """ZeRO-3 would store float32 weights in a separate partition, which the checkpoints of earlier releases lack."""
    assert rank.call(0, "weight_dtypes", layout) == {torch.bfloat16}


def test_collectives_of_zero_have_the_learners_timeout(model):
    config = changed(make_config(model, num_ranks=1), {"deadlines.learn_seconds": 18_000})
    with Ranks(config, ExpertsRank) as ranks:
        assert ranks.call(0, "collective_timeout") == 18_000


def test_converting_a_checkpoint_compiles_nothing(rank, tmp_path):
    assert rank.call(0, "convert_and_list_builds", tmp_path) == []
    assert (tmp_path / "converted/zero/a.weight/fp32.pt").is_file()
