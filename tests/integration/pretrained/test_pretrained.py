"""Trains a pretrained model by its Hub name, with its own tokenizer, chat template and weights."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from quorum.configs.schema import ModelSection
from quorum.data.model_files import require_hub
from quorum.errors import DataError
from quorum.learner.devices import COMPILED_HEAD, COMPILED_LAYERS
from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.group_table import read_groups
from tests.support import gpu_defaults
from tests.support.integration.reference_gap import assert_gap_is_only_rounding
from tests.support.integration.run_helpers import ROOT, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS, PROMPTS = 2, 4
RENDERED = (
    "<|im_start|>system\nYou are a helpful AI assistant named SmolLM, trained by Hugging Face<|im_end|>\n"
    "<|im_start|>user\n{}<|im_end|>\n<|im_start|>assistant\n"
)
"""The prompt as the model's own chat template renders it."""


@pytest.fixture
def online(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Return an environment that allows Hub access. Skip the test if the Hub does not respond within seconds."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    try:
        require_hub(ModelSection(path=MODEL))
    except DataError as error:
        pytest.skip(str(error))
    return {name: value for name, value in os.environ.items() if name != "HF_HUB_OFFLINE"}


def test_pretrained_model_uses_its_own_chat_template_and_learns(tmp_path: Path, online: dict[str, str]) -> None:
    from huggingface_hub import try_to_load_from_cache
    from safetensors.torch import load_file

    run, prompts = tmp_path / "run", tmp_path / "sums.jsonl"
    questions = [f"What is {number} + 2?" for number in range(2, 2 + STEPS * PROMPTS)]
    prompts.write_text("".join(json.dumps({"prompt": question}) + "\n" for question in questions))
    words = [f"run.dir={run}", f"run.num_steps={STEPS}", f"model.path={MODEL}", f"data.train.0.path={prompts}"]
    few = [f"rollout.prompts_per_step={PROMPTS}", "rollout.completions_per_prompt=4"]
    short = ["rollout.max_completion_tokens=32", "voting.elect.tie=first"]
    done = quorum("train", *words, *few, *short, env=online)
    assert done.code == 0, done.output[-3000:]

    groups = read_groups(run).to_pylist()
    assert {group["prompt_text"] for group in groups} == {RENDERED.format(question) for question in questions}
    drawn = [
        (one, answer) for group in groups for one, answer in zip(group["completions"], group["answers"], strict=True)
    ]
    assert any(answer and one["text"].rstrip(" .").endswith(f"= {answer}") for one, answer in drawn)
    versions = {
        (group["step"], span["version"]) for group in groups for one in group["completions"] for span in one["spans"]
    }
    assert versions == {(step, step) for step in range(STEPS)}

    rows = [row for row in read_metrics(run).to_pylist() if row["learn/num_updates"]]
    assert len(rows) == STEPS
    weights = Path(str(try_to_load_from_cache(MODEL, "model.safetensors")))
    assert_gap_is_only_rounding(run, weights.parent)
    base = load_file(weights)
    learnt = load_file(run / "model/model.safetensors")
    moved = [name for name, weight in learnt.items() if not weight.float().equal(base[name].float())]
    assert len(moved) > len(learnt) / 2


@pytest.mark.timeout(1500)
def test_the_first_command_of_the_readme_trains_on_two_ranks_with_the_gpu_defaults(
    tmp_path: Path, online: dict[str, str]
) -> None:
    run, prompts = tmp_path / "run", tmp_path / "prompts.csv"
    prompts.write_text("prompt\n" + "".join(f"What is {number} + 17?\n" for number in range(20, 40)))
    short = [f"run.num_steps={STEPS}", f"rollout.prompts_per_step={PROMPTS}", "rollout.completions_per_prompt=4"]
    short += ["rollout.max_completion_tokens=32", "voting.elect.tie=first", "checkpoint.export=last"]
    words = ["--model", MODEL, "--data", str(prompts), f"run.dir={run}", "learner.num_ranks=2", *short]
    done = quorum("train", *words, *gpu_defaults.OVERRIDES, env=online | {"PYTHONPATH": str(ROOT)}, timeout=1400)
    assert done.code == 0 and (run / "model/model.safetensors").is_file(), done.output[-3000:]
    log = (run / "run.log").read_text()
    assert COMPILED_LAYERS in log and COMPILED_HEAD in log and "cannot use" not in log and "safe mode" not in log
    assert log.count("The gradient check passed") == 1
    rows = [row for row in read_metrics(run).to_pylist() if row["learn/num_updates"]]
    assert rows and all(row["learn/grad_norm"] > 0 and row["sync/logprob_gap_mean"] < 0.1 for row in rows)
