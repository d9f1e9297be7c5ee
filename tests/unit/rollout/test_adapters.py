"""Merging separately sent LoRA adapters into base weights from disk."""

import pytest
import torch
from safetensors.torch import save_file

from quorum.sync.messages import AdapterMerge, TensorMeta
from quorum.sync.wire import adapter_names

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]

CPU = torch.device("cpu")
STATE = {"layer.weight": torch.full((2, 3), 1 + 2**-10), "norm.weight": torch.full((3,), 1 + 2**-12)}
MERGES = (
    AdapterMerge(TensorMeta("layer.weight", "float32", (2, 3)), "bfloat16", 0.5, False),
    AdapterMerge(TensorMeta("norm.weight", "bfloat16", (3,)), "float32", None, False),
)


@pytest.fixture
def receiver():
    """Return the receiver module. It is imported late, because it imports vLLM."""
    from quorum.rollout.transfer import receiver

    return receiver


def adapters(scale=1.0):
    a, b = adapter_names("layer.weight")
    return {a: torch.full((4, 3), 2**-6) * scale, b: torch.full((2, 4), 2**-7)}


def test_the_base_is_rounded_to_the_learners_type_and_the_sum_formed_in_float32(tmp_path, receiver):
    """bfloat16 rounds the base, 1 + 2^-10, to 1. The adapter adds 4 * 2^-13 / 2, which float32 preserves."""
    save_file(STATE, tmp_path / "model.safetensors")
    made = dict(receiver.merged_weights(receiver.BaseWeights(str(tmp_path)), adapters(), MERGES, CPU))
    assert torch.equal(made["layer.weight"], torch.full((2, 3), 1 + 2**-12))
    assert made["norm.weight"].dtype == torch.bfloat16 and made["norm.weight"].tolist() == [1, 1, 1]


def test_a_weight_is_found_in_any_shard(tmp_path, receiver):
    for shard, name in enumerate(STATE):
        save_file({name: STATE[name]}, tmp_path / f"model-{shard}.safetensors")
    base = receiver.BaseWeights(str(tmp_path))
    assert all(torch.equal(base.read(name, tensor.shape), tensor) for name, tensor in STATE.items())


def test_merge_errors_name_the_problem_and_the_fix(tmp_path, receiver):
    with pytest.raises(RuntimeError, match="has no safetensors files to merge the adapters into. Set sync.lora=merged"):
        receiver.BaseWeights(str(tmp_path))
    save_file(STATE, tmp_path / "model.safetensors")
    base = receiver.BaseWeights(str(tmp_path))
    with pytest.raises(RuntimeError, match="the base model lacks the tensor other.weight. Set sync.lora"):
        base.read("other.weight", (1,))
    with pytest.raises(RuntimeError, match=r"norm\.weight has shape \[3\] on disk but \[4\] in the learner"):
        base.read("norm.weight", (4,))


def test_hub_name_is_resolved_from_the_local_cache(tmp_path, monkeypatch, receiver):
    """The test builds a cache with huggingface_hub's layout and uses no network."""
    pytest.importorskip("transformers")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    repo = tmp_path / "models--someone--model"
    (repo / "refs").mkdir(parents=True)
    (repo / "refs" / "main").write_text("abc")
    snapshot = repo / "snapshots" / "abc"
    snapshot.mkdir(parents=True)
    save_file(STATE, snapshot / "model.safetensors")
    (snapshot / "config.json").write_text("{}")
    monkeypatch.setattr("transformers.utils.hub.constants.HF_HUB_CACHE", str(tmp_path))
    base = receiver.BaseWeights("someone/model")
    assert torch.equal(base.read("norm.weight", (3,)), STATE["norm.weight"])
    with pytest.raises(RuntimeError, match="someone/other has no safetensors"):
        receiver.BaseWeights("someone/other")
