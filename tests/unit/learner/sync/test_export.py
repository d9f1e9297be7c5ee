"""Exported Hugging Face directories, including their compatibility with transformers 4."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from safetensors import SafetensorError
from transformers import AutoConfig, GenerationConfig, LlamaConfig, LlamaForCausalLM

from quorum.configs.schema import ModelSection
from quorum.errors import StorageError
from quorum.learner.rank_group import LearnerRanks
from quorum.learner.sync.export import with_older_rope, with_older_tokenizer, write_model
from tests.support.integration.learner_processes import make_config
from tests.support.renderings import made_up_tokenizer

pytest.importorskip("torch")


def tiny() -> LlamaForCausalLM:
    return LlamaForCausalLM(
        LlamaConfig(vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
    )


def test_full_disk_in_safetensors_is_a_storage_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise SafetensorError("Error while serializing: I/O error: No space left on device (os error 28)")

    monkeypatch.setattr(LlamaForCausalLM, "save_pretrained", fail)
    with pytest.raises(StorageError, match="disk full"):
        write_model(tiny(), None, ModelSection(path="base"), "float32", tmp_path / "out")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("is_valid", [False, True])
def test_generation_config_is_reduced_to_special_tokens(tmp_path: Path, is_valid: bool) -> None:
    model = tiny()
    model.generation_config = GenerationConfig(do_sample=is_valid, top_p=0.6, eos_token_id=[3, 4], pad_token_id=5)
    made_up_tokenizer().save_pretrained(tmp_path / "base")
    write_model(model, None, ModelSection(path=str(tmp_path / "base")), "float32", tmp_path / "out")
    saved = GenerationConfig.from_pretrained(tmp_path / "out")
    assert (saved.eos_token_id, saved.pad_token_id, saved.top_p) == ([3, 4], 5, GenerationConfig().top_p)


DEFAULT = {"rope_type": "default", "rope_theta": 5e5}
LINEAR = {"rope_type": "linear", "factor": 8.0, "rope_theta": 1e6}
LAYERS = {"full_attention": LINEAR, "sliding_attention": {"rope_type": "default", "rope_theta": 1e4}}
LONG = {"rope_type": "longrope", "short_factor": [1.0] * 24, "long_factor": [2.0] * 24, "rope_theta": 1e4}
PARTIAL = {**DEFAULT, "partial_rotary_factor": 0.75}
SCALED = {"rope_type": "linear", "factor": 8.0}


@pytest.mark.parametrize(
    ("kind", "rope", "older"),
    [
        ("llama", DEFAULT, {"rope_theta": 5e5, "rope_scaling": None}),
        ("qwen2", LINEAR, {"rope_theta": 1e6, "rope_scaling": SCALED}),
        ("glm4", PARTIAL, {"rope_theta": 5e5, "partial_rotary_factor": 0.75, "rope_scaling": None}),
        ("gpt_neox", PARTIAL, {"rotary_emb_base": 5e5, "rotary_pct": 0.75, "rope_scaling": None}),
        ("gemma3_text", LAYERS, {"rope_theta": 1e6, "rope_local_base_freq": 1e4, "rope_scaling": SCALED}),
        (
            "phi3",
            {**LONG, "partial_rotary_factor": 0.5, "original_max_position_embeddings": 4096},
            {
                "rope_theta": 1e4,
                "partial_rotary_factor": 0.5,
                "rope_scaling": {"type": "longrope", "short_factor": [1.0] * 24, "long_factor": [2.0] * 24},
            },
        ),
        ("gemma4_text", LAYERS, {}),
        ("gpt2", None, {}),
    ],
)
def test_rope_settings_get_their_transformers_4_names(
    kind: str, rope: dict[str, Any] | None, older: dict[str, Any], tmp_path: Path
) -> None:
    given = {"model_type": kind, **({"rope_parameters": rope} if rope else {})}
    written = with_older_rope(given)
    assert written == {**given, **older}
    assert with_older_rope({"model_type": "x", "text_config": given}) == {"model_type": "x", "text_config": written}


@pytest.mark.parametrize(("kind", "rope"), [("llama", DEFAULT), ("qwen2", LINEAR), ("gemma3_text", LAYERS)])
def test_added_rope_settings_change_nothing_for_transformers_5(kind: str, rope: dict[str, Any], tmp_path: Path) -> None:
    given = {"model_type": kind, "rope_parameters": rope}
    read = []
    for values in (given, with_older_rope(given)):
        (tmp_path / "config.json").write_text(json.dumps(values))
        read.append(AutoConfig.from_pretrained(tmp_path).to_dict())
    assert read[0] == read[1] and read[0]["rope_parameters"] == rope


def test_a_tokenizer_has_a_class_and_special_tokens_that_transformers_4_knows() -> None:
    given = {"tokenizer_class": "TokenizersBackend", "extra_special_tokens": ["<a>"]}
    assert with_older_tokenizer(given, "GPT2Tokenizer") == {
        "tokenizer_class": "GPT2Tokenizer",
        "additional_special_tokens": ["<a>"],
    }
    for named in (None, "TokenizersBackend"):
        assert with_older_tokenizer(given, named)["tokenizer_class"] == "PreTrainedTokenizerFast"


def test_export_has_old_and_new_settings_and_reports_progress(tmp_path: Path) -> None:
    source, out = tmp_path / "source", tmp_path / "out"
    sizes = {"vocab_size": 8, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    model = LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=1, rope_parameters=dict(DEFAULT)))
    model.save_pretrained(source)
    made_up_tokenizer().save_pretrained(source)
    progress = LearnerRanks(make_config(source), [], "cpu")._storing(growing=str(out)).progress
    save, seen = model.save_pretrained, []

    def save_watched(*arguments: Any, **options: Any) -> None:
        seen.extend([progress(), save(*arguments, **options), progress()])

    model.save_pretrained = save_watched
    write_model(model, model.state_dict(), ModelSection(path=str(source)), "float32", out)
    assert seen[0] != seen[2]
    config = json.loads((out / "config.json").read_text())
    assert (config["rope_theta"], config["rope_scaling"], config["rope_parameters"]) == (5e5, None, DEFAULT)
    assert json.loads((out / "tokenizer_config.json").read_text())["tokenizer_class"] == "PreTrainedTokenizerFast"
