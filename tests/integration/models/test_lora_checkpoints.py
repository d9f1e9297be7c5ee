"""Tests that LoRA checkpoints omit the base model, load only onto that model, and still load in their older form."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("peft")
pytest.importorskip("transformers")

from safetensors.torch import load_file, save_file  # noqa: E402

from quorum.errors import DataError, LearnerError  # noqa: E402
from quorum.learner.checkpoint import read_manifest  # noqa: E402
from quorum.learner.rank import Rank  # noqa: E402
from quorum.orchestration.planning.memory import checkpoint_bytes  # noqa: E402
from quorum.orchestration.planning.shape import read_shape  # noqa: E402
from tests.support.integration.learner_batches import batches, distance  # noqa: E402
from tests.support.integration.learner_processes import Ranks, make_config  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(240)]

AVERAGE = {"kl": {"coefficient": 0.1, "reference": "average"}}
REFERENCE = {"kl": {"coefficient": 0.1}}
CRITIC = {"algorithm": {"name": "ppo"}}
BFLOAT16 = {"precision": "bfloat16"}


class EarlierRank(Rank):
    """Saves checkpoints as earlier releases did: with the base weights, and without their hash."""

    def _build(self, report):
        super()._build(report)
        self._models = replace(self._models, base_check=None)
        if self._models.average is not None:
            self._models.average._omitted.clear()


def config_of(model, layout, **section):
    """Return a LoRA configuration for a layout, which is (ZeRO stage, number of ranks)."""
    section = {"lora": {"rank": 16}, "learning_rate": 1e-2, **section}
    return make_config(model, zero_stage=layout[0], num_ranks=layout[1], **section)


def train_and_save(config, directory, kind=Rank):
    """Save a checkpoint after one step, and return the merged weights after that step and after a second one."""
    first, second = batches(2)
    with Ranks(config, kind) as ranks:
        ranks.step(first)
        ranks.save(directory)
        middle = ranks.weights(directory / "middle")
        ranks.step(second)
        return middle, ranks.weights(directory / "end")


def assert_resumes(config, directory, middle, end, tolerance):
    with Ranks(config) as ranks:
        ranks.all("load", str(directory))
        assert torch.equal(ranks.weights(directory / "loaded"), middle)
        ranks.step(batches(2)[1])
        assert distance(ranks.weights(directory / "resumed"), end, middle) <= tolerance


def stored_bytes(directory):
    """Return the bytes of all tensors in a checkpoint, except for the states of the random number generators."""
    from zipfile import ZipFile

    total = 0
    for file in (directory / "learner").rglob("*.pt"):
        with ZipFile(file) as archive:
            sizes = [entry.file_size for entry in archive.infolist() if "/data/" in entry.filename]
        total += 0 if file.name.startswith("rng_") else sum(sizes)
    return total


def changed_copy(model, directory):
    """Copy a model and change a single value of one weight."""
    shutil.copytree(model, directory)
    weights = load_file(model / "model.safetensors")
    weights["model.layers.1.mlp.up_proj.weight"][3, 5] += 0.01
    save_file(weights, directory / "model.safetensors", metadata={"format": "pt"})
    return directory


@pytest.mark.parametrize(
    ("saved", "loaded", "section"),
    [
        ((2, 2), (2, 2), AVERAGE),
        ((0, 1), (0, 1), REFERENCE),
        ((1, 2), (1, 2), CRITIC),
        ((2, 2), (2, 2), BFLOAT16),
        ((3, 2), (3, 2), AVERAGE),
        ((0, 1), (3, 2), AVERAGE),
        ((3, 2), (2, 2), AVERAGE | CRITIC),
        ((2, 2), (0, 1), REFERENCE),
        ((3, 1), (3, 1), {"offload": "all"}),
    ],
)
def test_checkpoint_has_the_planned_size_without_the_base_model_and_resumes(model, tmp_path, saved, loaded, section):
    """The tolerance for the size is smaller than the model's tied embedding, so no copy of that weight fits in it."""
    config = config_of(model, saved, **section)
    middle, end = train_and_save(config, tmp_path)
    shape = read_shape(config.model)
    planned = checkpoint_bytes(config, shape.num_parameters, shape.num_trained(config.learner.lora))
    assert stored_bytes(tmp_path) == pytest.approx(planned, abs=shape.vocabulary * shape.hidden)
    moved = shutil.copytree(model, tmp_path / "moved")
    assert_resumes(config_of(moved, loaded, **section), tmp_path, middle, end, 0 if saved == loaded else 1e-3)


@pytest.mark.parametrize(
    ("saved", "loaded"),
    [((0, 1), (0, 1)), ((3, 2), (3, 2)), ((2, 2), (2, 2)), ((3, 2), (0, 1)), ((2, 2), (3, 2))],
)
def test_older_checkpoint_that_holds_the_base_model_resumes(model, tmp_path, saved, loaded):
    middle, end = train_and_save(config_of(model, saved, **AVERAGE), tmp_path, EarlierRank)
    assert stored_bytes(tmp_path) > 2 * (model / "model.safetensors").stat().st_size
    assert_resumes(config_of(model, loaded, **AVERAGE), tmp_path, middle, end, 0 if saved == loaded else 1e-3)


@pytest.mark.parametrize(
    ("kind", "saved", "loaded"),
    [(Rank, (0, 1), (0, 1)), (Rank, (0, 1), (3, 2)), (EarlierRank, (0, 1), (2, 2))],
)
def test_changed_base_model_is_refused(model, tmp_path, kind, saved, loaded):
    with Ranks(config_of(model, saved), kind) as ranks:
        ranks.save(tmp_path)
    other = changed_copy(model, tmp_path / "other")
    with Ranks(config_of(other, loaded)) as ranks, pytest.raises(DataError, match="trained on other base weights"):
        ranks.all("load", str(tmp_path))


def test_older_checkpoint_restores_its_own_base_model_and_later_checkpoints_require_that_model(model, tmp_path):
    middle, _ = train_and_save(config_of(model, (0, 1)), tmp_path, EarlierRank)
    config = config_of(changed_copy(model, tmp_path / "other"), (0, 1))
    with Ranks(config) as ranks:
        ranks.all("load", str(tmp_path))
        assert torch.equal(ranks.weights(tmp_path / "loaded"), middle)
        ranks.save(tmp_path / "later")
    with Ranks(config) as ranks, pytest.raises(DataError, match="trained on other base weights"):
        ranks.all("load", str(tmp_path / "later"))


def test_base_model_is_recognized_when_the_zero_stage_changes_its_dtype(model, tmp_path):
    """With bfloat16 precision, stage 1 holds the base weights in float32 and stage 2 holds them in bfloat16."""
    with Ranks(config_of(model, (1, 1), **BFLOAT16)) as ranks:
        ranks.step(batches(1)[0])
        ranks.save(tmp_path, {"step": 1})
    with Ranks(config_of(model, (2, 1), **BFLOAT16)) as ranks:
        assert ranks.all("load", str(tmp_path)) == [{"step": 1}]


def test_checkpoint_with_other_adapters_is_refused(model, tmp_path):
    with Ranks(config_of(model, (0, 1), lora={"rank": 4, "target_modules": ["q_proj"]})) as ranks:
        ranks.save(tmp_path)
    config = config_of(model, (0, 1), lora={"rank": 4, "target_modules": ["q_proj", "v_proj"]})
    with Ranks(config) as ranks, pytest.raises(LearnerError, match="differ in 4 parameters"):
        ranks.all("load", str(tmp_path))


def test_hash_of_the_base_weights_is_a_stable_format(model, tmp_path):
    """Stored checkpoints could no longer be loaded if the hash of the same weights changed."""
    fixed = shutil.copytree(model, tmp_path / "model")
    shapes = {name: one.shape for name, one in sorted(load_file(model / "model.safetensors").items())}
    weights = {name: (torch.arange(size.numel()) + len(name)).view(size) % 7 / 64 for name, size in shapes.items()}
    save_file(weights, fixed / "model.safetensors", metadata={"format": "pt"})
    with Ranks(config_of(fixed, (0, 1))) as ranks:
        ranks.save(tmp_path)
    assert read_manifest(tmp_path)["base_weights_hash"] == "4e3eafb3048de91386062562467e499e"
