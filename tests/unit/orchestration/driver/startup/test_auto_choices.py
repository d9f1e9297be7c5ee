"""Tests of the settings that `run.auto` chooses from the model, the data and the hardware."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from quorum.configs.sections import changed
from quorum.errors import ConfigError
from quorum.orchestration.driver.startup.checked_run import check_run
from quorum.orchestration.records.run_dir import RunDir
from quorum.voting import vote
from tests.support.integration.run_helpers import ROOT
from tests.support.kinds import others

THINKING = "{{ messages[-1].content }}{% if enable_thinking is false %}<think></think>{% endif %}"


def words_for(folder: Path, context: int = 256, template: str = "", terms: int = 2, rows: int = 20) -> list[str]:
    """Write a model and prompts with `terms` numbers each, and return the overrides that name them."""
    model = shutil.copytree(ROOT / "data/demo/base", folder / "model")
    sizes = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(sizes | {"max_position_embeddings": context}))
    if template:
        (model / "chat_template.jinja").write_text(template)
    (folder / "p.jsonl").write_text("\n".join(json.dumps({"prompt": "1+" * terms + str(n)}) for n in range(rows)))
    return [f"run.dir={folder}/run", f"model.path={model}", f"data.train.0.path={folder}/p.jsonl", "cluster.device=cpu"]


@pytest.mark.parametrize(
    ("files", "overrides", "limits"),
    [
        ({}, [], (64, 192)),
        ({"context": 32768, "template": THINKING}, [], (1024, 2048)),
        *others(
            ({}, ["rollout.max_completion_tokens=24"], (232, 24)),
            ({}, ["data.max_prompt_tokens=16"], (16, 240)),
            ({}, ["rollout.max_model_len=128"], (64, 64)),
            ({"context": 32768, "terms": 1000}, [], (2048, 256)),
            (
                {"context": 32768, "template": THINKING},
                ["data.chat_template_kwargs.enable_thinking=false"],
                (1024, 256),
            ),
        ),
    ],
)
def test_token_limits_fit_the_model_and_the_data(tmp_path, files, overrides, limits):
    run = check_run("auto", [*words_for(tmp_path, **files), *overrides], None)
    assert (run.config.data.max_prompt_tokens, run.config.rollout.max_completion_tokens) == limits
    assert len(run.checked.train.prompts) == 20


@pytest.mark.parametrize(
    ("overrides", "rate", "equivalence"),
    [
        ([], 2e-6, "value"),
        (["learner.learning_rate=1e-6", "voting.equivalence=exact"], 1e-6, "exact"),
        *others((["learner.lora.rank=4", "voting.extractor=choice"], 5e-5, "exact")),
    ],
)
def test_only_unset_settings_are_chosen(tmp_path, overrides, rate, equivalence):
    config = check_run("auto", [*words_for(tmp_path, rows=5), *overrides], None).config
    assert (config.learner.learning_rate, config.voting.equivalence.name) == (rate, equivalence)
    assert (config.rollout.prompts_per_step, config.rollout.completions_per_prompt) == (5, 8)


def test_resume_and_stored_configuration_choose_nothing_anew(tmp_path):
    words = words_for(tmp_path)
    first = check_run("auto", words, None)
    stored = changed(first.config, {"learner.learning_rate": 1e-6, "guard.patience_steps": 3})
    RunDir.create(stored, first.checked.prompts_hash, words).close()
    for source, overrides in (("auto", words), (None, [])):
        resumed = check_run(source, overrides, stored.run_path)
        assert resumed.config.model_dump() == stored.model_dump() and not resumed.choices
    assert not check_run(stored.run_path / "config.yaml", [f"run.dir={tmp_path}/again"], None).choices
    with pytest.raises(ConfigError, match=r"different values for learner\.learning_rate"):
        check_run("auto", [*words, "learner.learning_rate=3e-6"], stored.run_path)


@pytest.mark.all
def test_value_equivalence_merges_numbers_and_formulas_but_no_text():
    equal = [("0.5", r"\frac{1}{2}"), ("12.0", "12"), (r"2\sqrt{2}", r"\sqrt{8}"), ("x+1", "1+x"), ("x=3", "3")]
    equal += [("(0.5, 1)", r"(\frac{1}{2}, 1)")]
    different = [("no", "on"), ("AB", "BA"), ("1, 2, 3", "3, 2, 1"), ("007", "7"), ("555-1234", "556-1235")]
    different += [("[1, 2, 3]", "[3, 2, 1]"), ("1/2/2020", "2/4/2020"), ("A+", "A"), ("0.5", "0.6")]
    pairs = equal + different
    groups = vote([[rf"\boxed{{{answer}}}" for answer in pair] for pair in pairs], equivalence="value")
    assert [pair for pair, group in zip(pairs, groups, strict=True) if group.agreement == 1] == equal
