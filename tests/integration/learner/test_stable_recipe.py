"""Tests of dithering, the KL ceiling and skipped optimizer steps on real DeepSpeed ranks in bfloat16."""

from __future__ import annotations

import numpy as np
import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from quorum.configs.sections import changed  # noqa: E402
from quorum.learner.rank import Rank  # noqa: E402
from quorum.sync.dither import dither_key, dithered  # noqa: E402
from tests.integration.learner.test_skipping import make_batches  # noqa: E402
from tests.support.integration.learner_processes import Ranks, make_config, make_model  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(240)]

RECIPE = {"learning_rate": 4e-6, "max_update_kl": 0.01, "dither": True, "skip": {"zero_gradient": True}}
LINEAR = "model.model.layers.1.mlp.down_proj.weight"


class MasterRank(Rank):
    def master(self):
        """Return the full float32 master weights of one linear layer. This is a collective call."""
        from deepspeed.utils import safe_get_full_fp32_param

        parameter = self._engine.trained()[LINEAR]
        master = safe_get_full_fp32_param(parameter)
        return (parameter if master is None else master).detach().numpy()


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """Return the directory of a model with bfloat16 weights, and those weights by name."""
    directory = make_model(tmp_path_factory.mktemp("base"), hidden_size=128)
    model = transformers.AutoModelForCausalLM.from_pretrained(directory, dtype=torch.bfloat16)
    model.save_pretrained(directory)
    return directory, {name: one.detach().clone() for name, one in model.named_parameters()}


def config_of(base, **learner):
    return changed(make_config(base[0], **learner), {"learner.precision": "bfloat16", "rollout.dtype": "bfloat16"})


@pytest.mark.parametrize(
    ("zero_stage", "offload"),
    [(2, "none"), (3, "none"), (0, "none"), (1, "none"), (1, "optimizer"), (2, "optimizer"), (3, "all")],
)
def test_the_recipe_starts_at_the_base_model_keeps_small_updates_and_resumes_exactly(
    base, tmp_path, zero_stage, offload
):
    config, (mixed, _, unanimous) = config_of(base, **RECIPE, zero_stage=zero_stage, offload=offload), make_batches()
    with Ranks(config, MasterRank) as ranks:
        assert ranks.weights(tmp_path / "start").equal(torch.cat([base[1][name].flatten() for name in sorted(base[1])]))
        wanted = dithered(base[1][LINEAR.removeprefix("model.")].float(), dither_key(0, LINEAR))
        assert np.array_equal(ranks.all("master")[0], wanted.numpy())
        first = ranks.step(mixed)
        assert first.learning_rate == 1e-6 and first.lost_share < 0.25 and first.update_kl > 0
        ranks.save(tmp_path / "checkpoint")
        before = ranks.all("master")[0]
        idle = ranks.step(unanimous)
        assert (idle.grad_norm, idle.update_kl, idle.num_skipped) == (0, 0, 0) and idle.mean("entropy") > 0
        assert np.array_equal(ranks.all("master")[0], before)
        second = ranks.step(mixed)
        final = ranks.all("master")[0], ranks.weights(tmp_path / "final")
    assert second.learning_rate == 2e-6
    with Ranks(config, MasterRank) as ranks:  # The skipped update must have left nothing behind.
        ranks.all("load", str(tmp_path / "checkpoint"))
        assert ranks.step(mixed) == second
        assert np.array_equal(ranks.all("master")[0], final[0]) and ranks.weights(tmp_path / "resumed").equal(final[1])


def test_rounding_loses_a_small_update_without_dithering(base):
    with Ranks(config_of(base, learning_rate=1e-6)) as ranks:
        assert ranks.step(make_batches()[0]).lost_share > 0.9


@pytest.mark.parametrize("zero_stage", [0, 2, 3])
def test_dithering_lets_a_small_adapter_reach_the_merged_weights(base, tmp_path, zero_stage):
    from safetensors.torch import load_file

    def kept_share(dither):
        lora = {"rank": 8, "alpha": 8}
        with Ranks(config_of(base, zero_stage=zero_stage, lora=lora, dither=dither, learning_rate=1e-5)) as ranks:
            start = ranks.weights(tmp_path / "model")
            assert start.equal(torch.cat([base[1][name].flatten() for name in sorted(base[1])]))
            ranks.step(make_batches()[0])
            ranks.weights(tmp_path / "model")
        merged, adapter = (
            load_file(tmp_path / "model" / file) for file in ("model.safetensors", "adapter/adapter_model.safetensors")
        )
        kept = total = 0.0
        for name in (name for name in merged if name.endswith("proj.weight")):
            a, b = (adapter[f"base_model.model.{name.removesuffix('weight')}lora_{part}.weight"] for part in "AB")
            change = b.double() @ a.double()
            kept, total = kept + ((merged[name].double() - base[1][name]) * change).sum(), total + change.square().sum()
        return float(kept / total)

    assert kept_share(dither=False) < 0.15
    assert kept_share(dither=True) == pytest.approx(1, abs=0.1)
