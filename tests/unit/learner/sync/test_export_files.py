"""Tests that an exported model keeps the base model's processor files and Python code."""

from __future__ import annotations

import json

import pytest
import torch
import transformers

from quorum.configs.schema import ModelSection
from quorum.learner.sync.export import write_model
from tests.support.renderings import made_up_tokenizer
from tests.support.templates import CHATML


@pytest.mark.parametrize("processor_template", [CHATML, "{{ messages }}"])
def test_export_keeps_processor_files_and_custom_code(tmp_path, processor_template):
    base, out = tmp_path / "base", tmp_path / "out"
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=300, **sizes)).to(torch.float32)
    model.save_pretrained(base)
    made_up_tokenizer(CHATML).save_pretrained(base)
    kept = {"processor_config.json": '{"a": 1}', "preprocessor_config.json": '{"b": 2}', "modeling_own.py": "x = 1"}
    kept |= {"LICENSE.txt": "Terms", "tokenizer.model": "pieces", "merges.txt": ""}
    for name, text in (kept | {"chat_template.json": json.dumps({"chat_template": processor_template})}).items():
        (base / name).write_text(text)
    write_model(model, None, ModelSection(path=str(base)), "float32", out)
    (tmp_path / "ordinary").touch()
    assert {file.stat().st_mode for file in out.iterdir()} == {(tmp_path / "ordinary").stat().st_mode}
    assert {name: (out / name).read_text() for name in kept} == kept
    assert (out / "chat_template.json").exists() is (processor_template != CHATML)
