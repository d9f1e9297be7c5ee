"""Tests of the LoRA checks before a run. The model directories hold only a config.json."""

import re

import pytest

transformers = pytest.importorskip("transformers")
pytest.importorskip("peft")

from quorum.configs.load import load_config  # noqa: E402
from quorum.configs.schema import ModelSection  # noqa: E402
from quorum.errors import ConfigError, DataError  # noqa: E402
from quorum.learner.model.lora import add_adapters  # noqa: E402
from quorum.orchestration.planning.shape import read_shape  # noqa: E402
from quorum.orchestration.setup.checks.lora_checks import check_lora  # noqa: E402
from tests.support.families import FAMILIES, make_family  # noqa: E402
from tests.support.resolving import preflight  # noqa: E402

LLAMA_NAMES = "[q_proj,k_proj,v_proj,o_proj,gate_proj,up_proj,down_proj]"


def config_for(directory, targets, *overrides):
    words = [f"model.path={directory}", "learner.lora.rank=4", f"learner.lora.target_modules={targets}"]
    return load_config("demo", [*words, *overrides])


def save_config(directory, family, **fields):
    model = make_family(family, **fields)
    model.config.save_pretrained(directory)
    return model


def test_every_unmatched_target_is_named_and_the_existing_layers_are_listed(tmp_path):
    save_config(tmp_path, "phi3")
    [message] = check_lora(config_for(tmp_path, LLAMA_NAMES), is_resumed=False)
    assert all(f"{name}_proj matches no layer" in message for name in ("q", "k", "v", "gate", "up"))
    assert message.count("matches no layer") == 5
    assert "Choose from [o_proj, qkv_proj, gate_up_proj, down_proj, lm_head]" in message


@pytest.mark.parametrize(
    ("family", "targets", "said"),
    [
        ("llama", "[q_proj,v_prj]", r"v_prj matches no layer \(did you mean v_proj\?\)"),
        ("llama", "[all-linear,lm_head]", "all-linear has no effect beside other names"),
        ("qwen3_moe", LLAMA_NAMES, "gate_proj refers to the experts"),
        ("glm4_moe", "[q_proj,down_proj]", "down_proj refers to the experts"),
        ("mixtral", "[q_proj,w1,w3]", "w1 refers to the experts"),
    ],
)
def test_partly_matching_targets_get_a_warning(tmp_path, family, targets, said):
    save_config(tmp_path, family)
    [note] = check_lora(config_for(tmp_path, targets), is_resumed=False)
    assert re.search(said, note)


@pytest.mark.parametrize(
    ("family", "targets", "said"),
    [
        ("llama", "all_linear", "did you mean all-linear"),
        ("llama", "'.*_proj'", "matches no layer"),
        ("llama", "[q_proj,embed_tokens]", "embed_tokens is of type Embedding, but only linear"),
        ("llama", "[self_attn]", "self_attn is of type LlamaAttention"),
        ("gemma3_text", "[q_proj,lm_head]", r"lm_head shares its weight.*down_proj\], or set"),
    ],
)
def test_unusable_target_is_refused_with_its_reason(tmp_path, family, targets, said):
    save_config(tmp_path, family)
    with pytest.raises(ConfigError, match=said):
        check_lora(config_for(tmp_path, targets), is_resumed=False)


def test_target_that_exists_only_in_the_vision_tower_is_refused(tmp_path):
    text = make_family("gemma3_text").config.to_dict()
    vision = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.Gemma3Config(text_config=text, vision_config=vision).save_pretrained(tmp_path)
    assert check_lora(config_for(tmp_path, LLAMA_NAMES), is_resumed=False) == []
    assert check_lora(config_for(tmp_path, "[]"), is_resumed=False) == []
    with pytest.raises(ConfigError, match="fc1 matches only layers outside the language model"):
        check_lora(config_for(tmp_path, "[fc1]"), is_resumed=False)
    assert "fc1 matches only" in check_lora(config_for(tmp_path, "[q_proj,fc1]"), is_resumed=False)[0]


@pytest.mark.parametrize(
    ("family", "targets"),
    [
        *((family, "[]") for family in (*FAMILIES, "gpt2")),
        *(("llama", targets) for targets in ("all-linear", "[all-linear]", "q_proj", "q_proj,v_proj", "[lm_head]")),
        ("llama", "[layers.0.mlp.up_proj]"),
    ],
)
def test_valid_targets_pass_and_the_plan_counts_the_learners_adapters(tmp_path, family, targets):
    model, config = save_config(tmp_path, family), config_for(tmp_path, targets)
    assert check_lora(config, is_resumed=False) == []
    add_adapters(model, config.learner.lora)
    num_trained = sum(one.numel() for one in model.parameters() if one.requires_grad)
    assert read_shape(ModelSection(path=str(tmp_path))).adapter_parameters(config.learner.lora) == num_trained > 0


def test_adapter_that_cannot_be_sent_separately_is_refused(tmp_path):
    save_config(tmp_path, "hrm_text")
    with pytest.raises(DataError, match="Set sync.lora=merged"):
        check_lora(config_for(tmp_path, "[q_proj]", "sync.lora=adapters"), is_resumed=False)


@pytest.mark.slow
@pytest.mark.parametrize(("target", "said"), [("embed_tokens", "only linear layers"), ("lm_head", "shares its weight")])
def test_preflight_refuses_a_new_run_but_only_warns_a_resumed_one(tmp_path, target, said):
    words = [f"run.dir={tmp_path / 'run'}", "learner.lora.rank=4", f"learner.lora.target_modules=[q_proj,{target}]"]
    config = load_config("demo", words)
    with pytest.raises(ConfigError, match=said):
        preflight(config, new_run=True)
    (tmp_path / "run").mkdir()
    assert sum(said in note for note in preflight(config, new_run=False).notes) == 1


@pytest.mark.parametrize("setting", ["learner.lora.alpha=16", "learner.lora.target_modules=all-linear"])
def test_lora_setting_without_a_rank_gets_a_note(setting):
    [note] = check_lora(load_config("demo", [setting]), is_resumed=False)
    assert f"trains all weights and ignores {setting.partition('=')[0]}." in note
    assert check_lora(load_config("demo", []), is_resumed=False) == []
