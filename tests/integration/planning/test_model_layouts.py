"""Tests that a run reads a model's tokenizer and weights correctly, or refuses the model before it starts."""

from __future__ import annotations

import json

import pytest
import torch
from safetensors.torch import load_file, save_file
from tokenizers import normalizers, pre_tokenizers

from quorum.configs.load import load_config
from quorum.data.exported_format import write_prompt_format
from quorum.data.model_files import load_tokenizer
from quorum.errors import DataError
from quorum.learner.model.loading import load_policy_model
from quorum.learner.sync.export import write_model
from quorum.orchestration.setup.checks import weight_checks
from quorum.orchestration.setup.checks.model_checks import check_round_trip, check_weights
from quorum.orchestration.setup.inputs import load_run_prompts
from quorum.text.tokenizer import keeps_text
from tests.support.families import FAMILIES, SPECIAL_FAMILIES, save_family
from tests.support.kinds import others
from tests.support.layouts import LAYOUTS, QUESTION, edit_json, save_layout

UP = "model.layers.0.mlp.up_proj.weight"


def config_for(model, *overrides):
    return load_config("demo", [f"model.path={model}", "data.chat_template=auto", *overrides])


def load_questions(model, folder, questions):
    (folder / "prompts.jsonl").write_text("\n".join(json.dumps({"prompt": one}) for one in questions))
    config = config_for(model, f"data.train=[{{path: {folder}/prompts.jsonl}}]", "data.max_prompt_tokens=64")
    tokenizer = load_tokenizer(config.model)
    return load_run_prompts(config, config.data.train, tokenizer), config.model, tokenizer


def edit_weights(folder, change):
    weights = {name: one.clone() for name, one in change(load_file(folder / "model.safetensors")).items()}
    save_file(weights, folder / "model.safetensors", {"format": "pt"})


def without(part):
    return lambda weights: {name: one for name, one in weights.items() if part not in name}


@pytest.mark.parametrize("layout", ["distill", "misnamed", pytest.param("tekken", marks=pytest.mark.slow)])
def test_run_gets_the_whole_prompt_and_exports_its_tokens(tmp_path, layout):
    base, out = tmp_path / "base", tmp_path / "out"
    LAYOUTS[layout](base)
    prompts, model, tokenizer = load_questions(base, tmp_path, ["What is"])
    tokens = prompts.prompts[0].token_ids.tolist()
    assert tokenizer.decode(tokens) == "<s>[INST]What is[/INST]"
    assert check_round_trip(prompts, model, tokenizer) == []
    write_model(load_policy_model(model, torch.float32), None, model, "float32", out)
    write_prompt_format(out, config_for(base))
    assert load_questions(out, tmp_path, ["What is"])[0].prompts[0].token_ids.tolist() == tokens


def test_lone_tekken_file_is_refused(tmp_path):
    (tmp_path / "tekken.json").touch()
    with pytest.raises(DataError, match="only tokenizer is tekken.json"):
        load_tokenizer(config_for(tmp_path).model)


def test_lost_text_is_refused_unless_it_is_rare(tmp_path):
    [note] = check_round_trip(*load_questions("data/demo/base", tmp_path, ["1 + 2", "3 + 4", "5 × 6"]))
    assert "1 of 3" in note and "'5 <unk> 6'" in note
    with pytest.raises(DataError, match="loses text in 1 of 1"):
        check_round_trip(*load_questions("data/demo/base", tmp_path, [QUESTION]))


def test_normalizing_loses_no_text_but_dropping_spaces_does(tmp_path):
    save_layout(tmp_path)
    tokenizer, text = load_tokenizer(config_for(tmp_path).model), "[INST]\nCafé  x² 한글 [/INST] "
    steps = [normalizers.NFKD(), normalizers.StripAccents(), normalizers.Lowercase(), normalizers.Strip()]
    tokenizer.backend_tokenizer.normalizer = normalizers.Sequence(steps)
    assert keeps_text(tokenizer, text)
    tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    assert not keeps_text(tokenizer, "a b")


@pytest.mark.parametrize(
    ("family", "change", "message"),
    [
        ("llama", lambda all_: {f"_orig_mod.{name}": one for name, one in all_.items()}, "such as _orig_mod"),
        ("llama", without("lm_head"), "at random: .?lm_head"),
        ("llama", lambda all_: all_ | {UP: all_[UP][:0]}, r"shape \[0, 64\]"),
        ("llama", lambda all_: all_ | {UP: all_[UP].to(torch.int8)}, "quantized .*I8"),
        ("llama", lambda all_: all_ | {UP: all_[UP].to(torch.float8_e4m3fn), f"{UP}_scale": torch.ones(1)}, "F8"),
        *others(("mixtral", without("experts.2."), "shape"), ("mixtral", without("experts.2.w1"), "fused")),
    ],
)
def test_damaged_checkpoint_is_refused(tmp_path, family, change, message):
    save_family(family, tmp_path)
    edit_weights(tmp_path, change)
    with pytest.raises(DataError, match=message):
        check_weights(config_for(tmp_path), "train")
    with pytest.raises(DataError, match=message):
        check_weights(config_for(tmp_path, "learner.lora.rank=2"), "train", has_checkpoint=True)
    check_weights(config_for(tmp_path, "learner.kl={coefficient: 0, measure: false}"), "train", has_checkpoint=True)


@pytest.mark.parametrize("file", ["adapter_config.json", "hf_quant_config.json"])
def test_file_that_only_one_library_reads_is_refused(tmp_path, file, caplog):
    save_family("llama", tmp_path)
    edit_json(tmp_path / file, quantization={"quant_algo": "FP8"})
    with pytest.raises(DataError, match=file):
        check_weights(config_for(tmp_path), "train")
    check_weights(config_for(tmp_path), "rollout_only")
    assert ("has an adapter" in caplog.text) == (file == "adapter_config.json")


def test_only_a_critic_may_lack_its_output_layer_in_a_pickled_checkpoint(tmp_path):
    weights = without("lm_head")(save_family("llama", tmp_path).state_dict())
    torch.save(weights, tmp_path / "pytorch_model.bin")
    (tmp_path / "model.safetensors").unlink()
    weight_checks.check_tensors(config_for(tmp_path).model, needs_head=False)
    with pytest.raises(DataError, match="lm_head"):
        weight_checks.check_tensors(config_for(tmp_path).model)


@pytest.mark.parametrize(
    "change",
    [
        lambda all_: {name.removeprefix("model."): one for name, one in all_.items()},
        lambda all_: {name.replace("model.embed_tokens", "lm_head"): one for name, one in all_.items()},
        lambda all_: all_ | {"lm_head.weight": all_["model.embed_tokens.weight"], "mtp.fc.weight": torch.ones(1)},
    ],
)
def test_tied_checkpoint_is_accepted_in_each_form_until_it_lacks_a_weight(tmp_path, change):
    save_family("llama", tmp_path, tie_word_embeddings=True)
    edit_weights(tmp_path, change)
    assert_accepted_until_a_layer_is_removed(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("family", [*FAMILIES, *SPECIAL_FAMILIES, "qwen3_5"])
def test_each_family_is_accepted_until_it_lacks_a_weight(tmp_path, family):
    if family == "qwen3_5":
        LAYOUTS[family](tmp_path)
    else:
        save_family(family, tmp_path, **SPECIAL_FAMILIES.get(family, {}))
    assert_accepted_until_a_layer_is_removed(tmp_path)


def assert_accepted_until_a_layer_is_removed(folder):
    check_weights(config_for(folder), "train")
    edit_weights(folder, without(".1."))
    with pytest.raises(DataError, match="lacks"):
        check_weights(config_for(folder), "train")
