"""Tests where an export finds the system turn that the run's prompts share."""

from __future__ import annotations

import shutil
from types import SimpleNamespace

import pytest
from pydantic import TypeAdapter

from quorum.configs.load import dump_config, load_config
from quorum.data.model_files import load_tokenizer
from quorum.data.prompts.preview import PromptSample, preview_first_prompt
from quorum.orchestration.driver.export_model import write_model
from quorum.orchestration.records.run_dir import SAMPLE_FILE
from quorum.orchestration.setup.inputs import load_run_prompts
from tests.support.sample_data import write_jsonl

pytest.importorskip("transformers")


@pytest.mark.parametrize(("is_recorded", "has_data"), [(True, False), (False, True), (False, False)])
def test_format_comes_from_the_run_or_else_from_its_data(tmp_path, is_recorded, has_data):
    data = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "1 + 2", "system_prompt": "Calculate "}])
    config = load_config("demo", [f"run.dir={tmp_path}", f"data.train=[{{path: {data}}}]"])
    tokenizer = load_tokenizer(config.model)
    prompts = load_run_prompts(config, config.data.train, tokenizer)
    sample = preview_first_prompt(prompts, config.data.train, config.model, tokenizer, ())
    left_out = set() if is_recorded else {"shared_format"}
    (tmp_path / SAMPLE_FILE).write_bytes(TypeAdapter(PromptSample).dump_json(sample, exclude=left_out))
    if not has_data:
        data.unlink()
    (tmp_path / "config.yaml").write_text(dump_config(config))
    write_model(SimpleNamespace(export=lambda folder: shutil.copytree(config.model.path, folder)), tmp_path, config, 1)
    is_known = is_recorded or has_data
    assert ("Calculate " in (tmp_path / "model/chat_template.jinja").read_text()) == is_known
    card = (tmp_path / "model/README.md").read_text()
    assert ("send only the question" in card) == is_known and ("## A training prompt" in card) != is_known


def test_card_shows_the_form_of_the_prompts_without_a_rows_own_words(tmp_path):
    rows = [{"question": f"Does {name} cough?", "choices": [name, "no"]} for name in ("Ann", "Bo", "Cy", "Di")]
    data = write_jsonl(tmp_path / "a.jsonl", rows)
    words = [f"run.dir={tmp_path}", f"data.train=[{{path: {data}}}]", "data.max_prompt_tokens=200"]
    config = load_config("demo", words)
    (tmp_path / "config.yaml").write_text(dump_config(config))
    write_model(SimpleNamespace(export=lambda folder: shutil.copytree(config.model.path, folder)), tmp_path, config, 1)
    card = (tmp_path / "model/README.md").read_text()
    assert "Does ... cough?" in card and "Ann" not in card
