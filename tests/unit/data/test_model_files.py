"""Tests for reading model properties without loading weights, and for errors about incomplete model directories."""

from __future__ import annotations

import json
import struct
import time

import pytest

from quorum.configs.schema import ModelSection
from quorum.data.model_files import PLACEHOLDER, bfloat16_copy, check_model_dir, check_trainable, load_tokenizer
from quorum.errors import DataError
from quorum.orchestration.planning.shape import read_shape
from quorum.utils.hub import temporary_offline_mode

CONFIG = {"model_type": "qwen2", "max_position_embeddings": 256, "vocab_size": 104, "num_attention_heads": 4}


def write_safetensors(path, num_bytes_missing=0):
    header = json.dumps({"__metadata__": {}, "w": {"dtype": "F32", "shape": [2, 3], "data_offsets": [0, 24]}}).encode()
    path.write_bytes(struct.pack("<Q", len(header)) + header + bytes(24 - num_bytes_missing))


@pytest.fixture
def directory(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    (tmp_path / "tokenizer.json").write_text("{}")
    write_safetensors(tmp_path / "model.safetensors")
    return tmp_path


def refusal(path, call=check_model_dir):
    with pytest.raises(DataError) as caught:
        call(ModelSection(path=str(path)))
    assert "\n" not in str(caught.value)
    return str(caught.value)


def test_facts_are_read_without_loading_the_model(directory):
    facts = check_model_dir(ModelSection(path=str(directory)))
    assert (facts.max_positions, facts.vocab_size) == (256, 104)
    assert (facts.num_attention_heads, facts.num_parameters) == (4, 6)


def test_missing_parts_are_named(directory):
    (directory / "model.safetensors").unlink()
    assert "no weights in the model directory" in refusal(directory)
    (directory / "tokenizer.json").unlink()
    assert "no tokenizer in the model directory" in refusal(directory)
    assert "no tokenizer in the model directory" in refusal(directory, load_tokenizer)
    (directory / "config.json").unlink()
    assert "no config.json" in refusal(directory)


def test_adapter_or_parent_directory_gets_a_specific_hint(tmp_path):
    (tmp_path / "adapter_config.json").write_text('{"base_model_name_or_path": "Qwen/Qwen3-8B"}')
    assert "an adapter of Qwen/Qwen3-8B. Merge" in refusal(tmp_path)
    outer = tmp_path / "output"
    (outer / "checkpoint-500").mkdir(parents=True)
    (outer / "checkpoint-500" / "config.json").write_text(json.dumps(CONFIG))
    assert "checkpoint-500" in refusal(outer)


def test_weights_that_are_cut_short_or_missing_are_noticed(directory):
    write_safetensors(directory / "model.safetensors", num_bytes_missing=4)
    assert "truncated" in refusal(directory)
    (directory / "model.safetensors").write_bytes(b"abc")
    assert "not a complete safetensors file" in refusal(directory)
    write_safetensors(directory / "model.safetensors")
    index = {"weight_map": {"w": "model.safetensors", "v": "model-2.safetensors"}}
    (directory / "model.safetensors.index.json").write_text(json.dumps(index))
    assert "weight file model-2.safetensors is missing" in refusal(directory)


def test_only_the_weight_files_that_are_loaded_are_counted(directory):
    write_safetensors(directory / "consolidated.safetensors")
    (directory / "pytorch_model.bin.index.json").write_text('{"weight_map": {"w": "pytorch_model-1-of-1.bin"}}')
    assert check_model_dir(ModelSection(path=str(directory))).num_parameters == 6
    (directory / "model.safetensors").rename(directory / "model-1.safetensors")
    (directory / "model.safetensors.index.json").write_text('{"weight_map": {"w": "model-1.safetensors"}}')
    assert check_model_dir(ModelSection(path=str(directory))).num_parameters == 6


def test_a_configuration_that_is_no_language_model_is_refused(directory):
    (directory / "config.json").write_text("{}")
    assert "no vocab_size" in refusal(directory)
    (directory / "config.json").write_text("{broken")
    assert "config.json: cannot be read" in refusal(directory)


def test_quantized_base_model_is_rejected(directory):
    check_trainable(ModelSection(path=str(directory)))
    quantized = {"quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]}}
    for config in (CONFIG | quantized, {"model_type": "any", "text_config": CONFIG | quantized}):
        (directory / "config.json").write_text(json.dumps(config))
        assert "fp8" in refusal(directory, check_trainable)


@pytest.mark.parametrize(
    ("path", "copy"),
    [
        ("openai/gpt-oss-120b", "unsloth/gpt-oss-120b-BF16"),
        ("Qwen/Qwen3-8B-FP8", "Qwen/Qwen3-8B"),
        ("Qwen/Qwen2.5-7B-Instruct-GPTQ-Int4", "Qwen/Qwen2.5-7B-Instruct"),
        ("unsloth/Llama-3.1-8B-Instruct-unsloth-bnb-4bit", "unsloth/Llama-3.1-8B-Instruct"),
        ("somebody/Llama-FP8", None),
    ],
)
def test_bfloat16_copy_of_a_quantized_model_is_suggested(path, copy):
    assert bfloat16_copy(path) == copy


@pytest.mark.slow
def test_lines_in_the_refusal_of_mxfp4_weights_convert_them(tmp_path, monkeypatch):
    torch = pytest.importorskip("torch")
    from safetensors.torch import load_file, save_file

    from tests.support.families import SPECIAL_FAMILIES, save_family

    published = tmp_path / "published"
    save_family("gpt_oss", published, **SPECIAL_FAMILIES["gpt_oss"])
    weights = load_file(published / "model.safetensors")
    experts = [name for name in weights if name.endswith(("gate_up_proj", "down_proj"))]
    for name in experts:  # Each byte holds the value 1.5 twice, and each block of 32 values has the scale 2.
        count, inputs, outputs = weights.pop(name).shape
        weights[f"{name}_blocks"] = torch.full((count, outputs, inputs // 32, 16), 0x33, dtype=torch.uint8)
        weights[f"{name}_scales"] = torch.full((count, outputs, inputs // 32), 128, dtype=torch.uint8)
    save_file(weights, published / "model.safetensors", {"format": "pt"})
    config = json.loads((published / "config.json").read_text())
    (published / "config.json").write_text(json.dumps(config | {"quantization_config": {"quant_method": "mxfp4"}}))
    with pytest.raises(DataError) as refused:
        check_trainable(ModelSection(path=str(published)))
    monkeypatch.chdir(tmp_path)
    exec(str(refused.value).partition("\n")[2], {})
    check_trainable(ModelSection(path=str(tmp_path / "bfloat16-model")))
    converted = load_file(tmp_path / "bfloat16-model/model.safetensors")
    assert experts and all(converted[name].dtype == torch.bfloat16 and (converted[name] == 3).all() for name in experts)


@pytest.mark.parametrize("call", [check_model_dir, load_tokenizer])
def test_a_path_that_is_not_there_is_not_taken_for_a_hub_name(tmp_path, call):
    for path in (tmp_path / "nowhere", "./nowhere", "data/nowhere", "a/b/c"):
        assert "no such model directory" in refusal(path, call)
    (tmp_path / "file").write_text("")
    assert "is a file" in refusal(tmp_path / "file", call)


@pytest.mark.stack
def test_damaged_tokenizer_gives_a_one_line_error(directory):
    (directory / "tokenizer.json").write_text("{broken")
    assert "the tokenizer cannot be loaded" in refusal(directory, load_tokenizer)


def test_unreachable_hub_is_reported_within_seconds(monkeypatch):
    constants = pytest.importorskip("huggingface_hub.constants")

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "ENDPOINT", "http://127.0.0.1:1")
    began = time.monotonic()
    for look in (check_model_dir, read_shape):
        message = r"owner/none: no such model directory.*Hub is unreachable at http://127"
        with temporary_offline_mode(), pytest.raises(DataError, match=message):
            look(ModelSection(path="owner/none"))
    assert time.monotonic() - began < 10


def test_missing_preset_model_error_explains_how_to_create_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert "is the placeholder" in refusal(PLACEHOLDER)
    assert "quorum.data.prepare.miniatures" in refusal("runs/miniatures/walk/base")
    assert "commands at the top of the preset" in refusal("runs/miniatures/walk-long/base")


def test_checkpoint_or_run_directory_names_the_way_to_a_model(tmp_path):
    run, checkpoint = tmp_path / "run", tmp_path / "run/checkpoints/step-000020"
    (checkpoint / "learner/zero").mkdir(parents=True)
    for file in (run / "run.json", checkpoint / "state.json", run / "checkpoints/latest"):
        file.write_text("{}")
    for path in (checkpoint, checkpoint / "learner", checkpoint / "learner/zero"):
        assert f"`quorum export {run} OUT --step 20`" in refusal(path) == refusal(path, load_tokenizer)
    for path in (run, run / "checkpoints", run / "checkpoints/latest"):
        assert f"`quorum export {run} OUT`" in refusal(path)
    assert "`quorum export RUN OUT --step 20`" in refusal(checkpoint.rename(tmp_path / checkpoint.name))
    (run / "model").mkdir()
    (run / "model/config.json").write_text("{}")
    assert f"Set model.path={run / 'model'}" in refusal(run)


def test_vision_model_is_trainable_only_as_a_causal_language_model(directory):
    pytest.importorskip("transformers")
    config = {"text_config": CONFIG, "vision_config": {"hidden_size": 8}}
    (directory / "config.json").write_text(json.dumps(config | {"model_type": "gemma3"}))
    check_trainable(ModelSection(path=str(directory)))
    (directory / "config.json").write_text(json.dumps(config | {"model_type": "qwen2_5_vl"}))
    assert "vision-language model (qwen2_5_vl)" in refusal(directory, check_trainable)
