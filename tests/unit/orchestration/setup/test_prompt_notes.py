"""Tests that the dry run's notes about answer formats and models with a vision tower are true."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from quorum.configs.schema import DataSource
from quorum.errors import ResourceError
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.setup.checks.notes import answer_notes, setting_notes
from quorum.rollout.engines import vision
from tests.support.resolving import preflight
from tests.support.sample_data import write_jsonl
from tests.unit.orchestration.setup.test_preflight import ASKED, BOX, plan_and_notes

pytestmark = [pytest.mark.timeout(120)]


@pytest.mark.parametrize("request_", ["Put the letter in \\boxed{}.", "Reply with the correct letter."])
def test_choice_extractor_reads_a_letter_in_the_requested_format(tmp_path: Path, request_: str) -> None:
    line, notes = plan_and_notes(tmp_path, f"A) wood B) tin. {request_}", overrides=("voting.extractor=choice",))
    assert "voting.extractor reads it" in line and "cannot extract" not in notes


def test_no_claim_is_made_about_an_extractor_that_accepts_only_other_answers(tmp_path: Path) -> None:
    extractor = "voting.extractor=" + json.dumps({"name": "regex", "options": {"pattern": r"boxed\{(yes|no)\}"}})
    line, notes = plan_and_notes(tmp_path, "Is it?" + BOX, overrides=(extractor,))
    assert line.endswith("\\boxed{}") and "cannot extract" not in notes


def test_plan_names_the_sources_own_extractor(tmp_path: Path) -> None:
    line, _ = plan_and_notes(tmp_path, ASKED, overrides=("data.train.0.extractor=auto",))
    assert "data.train.0.extractor reads it" in line


def test_evaluation_sources_get_their_suffix_and_their_notes(tmp_path: Path) -> None:
    source = {"path": str(write_jsonl(tmp_path / "test.jsonl", [{"prompt": ASKED, "answer": "1"}]))}
    _, notes = plan_and_notes(tmp_path, "How many?", overrides=(f"evaluation.data=[{json.dumps(source)}]",))
    assert "test.jsonl asks for an answer as ####" in notes
    source["prompt_suffix"] = BOX
    _, notes = plan_and_notes(tmp_path, "How many?", overrides=(f"evaluation.data=[{json.dumps(source)}]",))
    assert "1 of 1 evaluation prompts name an answer format" in notes and "cannot extract" not in notes


def test_suffix_of_the_preset_srt_never_adds_a_second_format_silently(tmp_path: Path) -> None:
    srt = load_run_config("srt")
    words = (
        f"data.prompt_suffix={json.dumps(srt.data.prompt_suffix)}",
        f"voting.extractor={srt.voting.extractor.name}",
    )
    line, notes = plan_and_notes(tmp_path, ASKED, overrides=words)
    assert "boxed" not in line and "is not added to them" in notes
    assert "asks them for another one" in plan_and_notes(tmp_path, "How many? Last line: #### N", overrides=words)[1]


def test_setting_notes_cover_source_suffixes_and_skip_an_absent_learner() -> None:
    [spacing] = setting_notes(load_run_config("demo", ["data.train.0.prompt_suffix=Think."]), 600)
    assert spacing.startswith("data.train.0.prompt_suffix does not begin with a space")
    differing = "data.train=[{path: a.jsonl, prompt_suffix: ' A'}, {path: b.jsonl, prompt_suffix: ' B'}]"
    assert "set evaluation.data.0.prompt_suffix" in setting_notes(load_run_config("demo", [differing]), 600)[0]
    assert setting_notes(load_run_config("demo", ["run.mode=rollout_only", "learner.learning_rate=1"]), 600) == []


def test_answer_column_is_found_despite_case_and_spaces(tmp_path: Path) -> None:
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "1+1", "gold answer": "2"}])
    assert answer_notes([DataSource(path=str(path), columns={"answer": "Gold Answer"})]) == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gemma3", "got_ocr2"])
@pytest.mark.parametrize("is_installed", [False, True])
def test_vision_model_runs_on_text_or_is_refused_without_torchvision(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, is_installed: bool
) -> None:
    monkeypatch.setattr(vision, "has_torchvision", lambda: is_installed)
    model = shutil.copytree("data/demo/counting/base", tmp_path / "model")
    text = {name: value for name, value in json.loads((model / "config.json").read_text()).items() if "_size" in name}
    config = {"model_type": kind, "text_config": text, "vision_config": {"hidden_size": 32}}
    (model / "config.json").write_text(json.dumps(config))
    # The copied weights do not fit the new configuration.
    monkeypatch.setattr("quorum.orchestration.setup.preflight.check_weights", lambda *_, **__: None)
    run = load_run_config("counting", [f"model.path={model}", f"run.dir={tmp_path / 'run'}"])
    skips_tower = kind == "gemma3" and not is_installed
    assert vision.model_arguments(str(model), None).get("language_model_only", False) is skips_tower
    if skips_tower or is_installed:
        assert preflight(run, new_run=True).model.has_vision_tower
    else:
        with pytest.raises(ResourceError, match=r"vLLM needs torchvision .*\(got_ocr2\)"):
            preflight(run, new_run=True)
