"""Tests that a mixture whose experts are read late gets the same weights as one that is loaded at once."""

from __future__ import annotations

import os

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from safetensors.torch import load_file, save_file  # noqa: E402

from quorum.configs.schema import ModelSection  # noqa: E402
from quorum.errors import DataError  # noqa: E402
from quorum.learner.model.deferred import deferring_experts, fill, is_deferred, read_values  # noqa: E402
from quorum.learner.model.loading import load_policy_model  # noqa: E402
from quorum.learner.model.policy import Policy  # noqa: E402
from tests.support.families import SPECIAL_FAMILIES, save_family, save_qwen3_5  # noqa: E402
from tests.support.kinds import others  # noqa: E402

OTHER_MIXTURES = ("mixtral", "deepseek_v3", "glm4_moe", "granitemoe", "qwen2_moe", "phimoe", "llama4_text", "gpt_oss")


def load_deferred(directory, dtype=torch.bfloat16, on_read=lambda: None):
    with deferring_experts(on_read):
        return load_policy_model(ModelSection(path=str(directory)), dtype)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32], ids=str)
@pytest.mark.parametrize("family", ["qwen3_moe", *others(*OTHER_MIXTURES, "qwen3_5_moe")])
def test_deferred_experts_get_the_same_bits_and_change_no_choice_of_the_policy(tmp_path, family, dtype):
    if family == "qwen3_5_moe":
        save_qwen3_5(tmp_path, has_experts=True)
    else:
        save_family(family, tmp_path, **SPECIAL_FAMILIES.get(family, {}))
    reads = []
    model = load_deferred(tmp_path, dtype, lambda: reads.append(None))
    usual = load_policy_model(ModelSection(path=str(tmp_path)), dtype)
    deferred = [name for name, one in model.named_parameters() if is_deferred(one)]
    assert deferred and deferred == [name for name, _ in usual.named_parameters() if ".experts." in name]
    assert not any(map(is_deferred, usual.parameters()))

    assert Policy(model, temperature=1.0).logit_transform == Policy(usual, temperature=1.0).logit_transform
    assert model.config._attn_implementation == usual.config._attn_implementation
    assert not reads

    for parameter in model.parameters():
        read_values(parameter)  # The check of the kernels reads a parameter before it is filled.
        fill(parameter)
    assert len(reads) == 2 * len(deferred)
    torch.testing.assert_close(model.state_dict(), usual.state_dict(), rtol=0, atol=0)
    assert [one.stride() for one in model.parameters()] == [one.stride() for one in usual.parameters()]


def test_a_dense_model_is_loaded_at_once_with_the_threads_of_transformers(tmp_path, monkeypatch):
    from transformers import core_model_loading

    pools, spawn = [], core_model_loading.spawn_materialize

    def record_pool(pool, *arguments, **options):
        pools.append(pool)
        return spawn(pool, *arguments, **options)

    save_family("qwen3_moe", tmp_path / "mixture")
    save_family("qwen3", tmp_path / "dense")
    environment = dict(os.environ)
    load_deferred(tmp_path / "mixture")
    assert dict(os.environ) == environment
    monkeypatch.setattr(core_model_loading, "spawn_materialize", record_pool)
    assert not any(map(is_deferred, load_deferred(tmp_path / "dense").parameters()))
    assert pools and None not in pools


@pytest.mark.parametrize("matrix", ["down_proj", "up_proj"])
def test_a_missing_expert_is_refused(tmp_path, matrix):
    save_family("qwen3_moe", tmp_path)
    tensors = load_file(tmp_path / "model.safetensors")
    kept = {name: one.clone() for name, one in tensors.items() if f"layers.1.mlp.experts.3.{matrix}" not in name}
    save_file(kept, tmp_path / "model.safetensors")
    model = load_deferred(tmp_path)
    with pytest.raises(DataError, match=r"layers\.1\.mlp\.experts\..*match config\.json"):
        for parameter in model.parameters():
            fill(parameter)
