"""Tests that damaged checkpoints are detected, and that the optimizer state survives a change of ranks or ZeRO
stage.
"""

from __future__ import annotations

import multiprocessing

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.errors import LearnerError  # noqa: E402
from quorum.learner.rank import Rank  # noqa: E402
from tests.support.integration.learner_batches import batches, distance, read_weights  # noqa: E402
from tests.support.integration.learner_processes import Ranks, make_config  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.timeout(240)]

LAYOUTS = {"0x1": (0, 1), "0x2": (0, 2), "1x2": (1, 2), "2x1": (2, 1), "2x2": (2, 2), "3x1": (3, 1), "3x2": (3, 2)}
"""Each layout is (ZeRO stage, number of ranks)."""


def config_of(model, layout, **section):
    zero_stage, num_ranks = LAYOUTS[layout]
    return make_config(model, num_ranks=num_ranks, zero_stage=zero_stage, warmup_steps=3, **section)


@pytest.fixture(scope="module")
def saved(model, tmp_path_factory):
    """Provide a checkpoint after two steps, and the weights after two and four steps, for a layout and precision."""
    made = {}

    def save(layout, precision):
        if (layout, precision) not in made:
            directory = tmp_path_factory.mktemp(f"{layout}-{precision}")
            with Ranks(config_of(model, layout, precision=precision)) as ranks:
                for step, batch in enumerate(batches(4)):
                    if step == 2:
                        ranks.save(directory, {"step": 2})
                        middle = ranks.weights(directory / "middle")
                    ranks.step(batch)
                made[layout, precision] = directory, middle, ranks.weights(directory / "end")
        return made[layout, precision]

    return save


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("2x2", "2x1"),
        ("2x2", "3x2"),
        ("3x2", "3x1"),
        ("2x1", "2x2"),
        ("3x1", "3x2"),
        ("0x2", "1x2"),
        ("3x2", "0x1"),
    ],
)
def test_resume_in_another_layout_matches_the_uninterrupted_run(model, saved, tmp_path, old, new):
    """After two more steps, the weights agree relative to how far those steps moved them.

    Adam would move them by another amount if the moments or the update count were lost.
    """
    directory, middle, end = saved(old, "float32")
    before = sorted(path.name for path in directory.iterdir())
    with Ranks(config_of(model, new)) as ranks:
        assert ranks.all("load", str(directory))[0] == {"step": 2}
        assert torch.equal(ranks.weights(tmp_path / "loaded"), middle)
        for batch in batches(4)[2:]:
            ranks.step(batch)
        weights = ranks.weights(tmp_path / "model")
    assert distance(weights, end, middle) <= 1e-4
    assert sorted(path.name for path in directory.iterdir()) == before


def test_a_wrong_byte_in_any_file_is_noticed(model, tmp_path):
    with Ranks(config_of(model, "2x1")) as ranks:
        ranks.save(tmp_path, {"step": 1})
        files = [path for path in (tmp_path / "learner").rglob("*") if path.is_file() and path.name != "manifest.json"]
        for file in files:
            whole, place = file.read_bytes(), file.stat().st_size // 2
            file.write_bytes(whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :])
            with pytest.raises(LearnerError, match="is damaged") as found:
                ranks.call(0, "load", str(tmp_path))
            assert str(file) in str(found.value)
            file.write_bytes(whole)
        assert ranks.call(0, "load", str(tmp_path)) == {"step": 1}
    assert {"latest", "mp_rank_00_model_states.pt"} <= {path.name for path in files}


class ManyConverters(Rank):
    """A rank that converts a checkpoint with several processes, as if it were large."""

    def load(self, path):
        from quorum.learner import zero

        # A Ray actor may start child processes, so allow that here too.
        multiprocessing.process.current_process()._config["daemon"] = False
        zero.BYTES_PER_CONVERTER, zero.MAX_CONVERTERS = 1 << 16, 2
        return super().load(path)


@pytest.mark.slow
def test_several_processes_convert_a_large_checkpoint(model, saved, tmp_path):
    directory, middle, _ = saved("2x2", "float32")
    with Ranks(config_of(model, "3x2"), ManyConverters) as ranks:
        ranks.all("load", str(directory))
        assert torch.equal(ranks.weights(tmp_path / "loaded"), middle)


@pytest.mark.slow
def test_float32_masters_carry_over_under_bfloat16(model, saved, tmp_path):
    directory, middle, end = saved("3x2", "bfloat16")
    with Ranks(config_of(model, "2x1", precision="bfloat16")) as ranks:
        ranks.all("load", str(directory))
        assert torch.equal(ranks.weights(tmp_path / "loaded"), middle)
        for batch in batches(4)[2:]:
            ranks.step(batch)
        assert distance(ranks.weights(tmp_path / "model"), end, read_weights(model)) <= 0.02


@pytest.mark.slow
def test_adapters_and_a_critic_carry_over(model, tmp_path):
    first, second = batches(2)
    section = {"lora": {"rank": 4}, "algorithm": {"name": "ppo"}}
    with Ranks(config_of(model, "2x2", **section)) as ranks:
        ranks.step(first)
        ranks.save(tmp_path)
        middle = ranks.weights(tmp_path / "middle")
        value_loss = ranks.step(second).sums["value_loss"]
        end = ranks.weights(tmp_path / "end")
    with Ranks(config_of(model, "3x1", **section)) as ranks:
        ranks.all("load", str(tmp_path))
        assert ranks.step(second).sums["value_loss"] == pytest.approx(value_loss, rel=1e-4)
        assert distance(ranks.weights(tmp_path / "resumed"), end, middle) <= 1e-4
