"""Tests of offline training on a tiny model: the effect of each method, ScPO's weights and the written files."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from quorum.cli.main import load_command
from quorum.configs.load import dump_config
from quorum.errors import ResourceError, StorageError
from quorum.offline.distill import (
    Distilled,
    DistillOptions,
    Pair,
    distill,
    majority_examples,
    preference_pairs,
    read_voted,
)
from tests.support.integration.learner_processes import make_config, make_model
from tests.support.voted_run import write_run

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300)]
OPTIONS = DistillOptions(method="sft", learning_rate=1e-3, batch_size=4, micro_batch_size=2, epochs=3)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a one-step run without a data file. Its groups have the votes 3:1, 2:1:1 and a unanimous one."""
    root = tmp_path_factory.mktemp("distill")
    model = make_model(root / "model")
    seven, three, two = r"\boxed{7}", r"\boxed{3}", r"\boxed{2}"
    write_run(root / "run", [[seven, three, seven, seven], [three, two, seven, three], [two] * 4] * 2)
    (root / "run" / "config.yaml").write_text(dump_config(make_config(model)))
    (root / "run" / "run.json").write_text("{}")
    return root / "run"


def logprob(model: Path, prompt: tuple[int, ...], completion: tuple[int, ...]) -> float:
    import torch
    from transformers import AutoModelForCausalLM

    loaded = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    ids = torch.tensor([[*prompt, *completion]])
    with torch.no_grad():
        logprobs = loaded(ids).logits[0, :-1].log_softmax(-1)
    picked = logprobs[torch.arange(ids.shape[1] - 1), ids[0, 1:]]
    return float(picked[len(prompt) - 1 :].sum())


@pytest.fixture(scope="module")
def made(run: Path, tmp_path_factory: pytest.TempPathFactory) -> Callable[[DistillOptions], Distilled]:
    done: dict[DistillOptions, Distilled] = {}

    def make(options: DistillOptions) -> Distilled:
        if options not in done:
            done[options] = distill(run, tmp_path_factory.mktemp("out") / "model", options)
        return done[options]

    return make


def test_supervised_training_raises_the_log_probability_of_majority_completions(run: Path, made: Any) -> None:
    base, after = run.parent / "model", made(OPTIONS)
    examples, _ = majority_examples(read_voted(run))
    assert after.num_examples == len(examples) == 18 and after.last_loss < after.first_loss
    unique = {one._make(map(tuple, one)) for one in examples}
    before = sum(logprob(base, one.prompt_ids, one.completion_ids) for one in unique)
    assert sum(logprob(after.path, one.prompt_ids, one.completion_ids) for one in unique) > before + 1
    assert after.num_tokens == 3 * sum(len(one.prompt_ids) + len(one.completion_ids) for one in examples)


def margin(model: Path, pairs: list[Pair]) -> float:
    return sum(
        logprob(model, pair.prompt_ids, pair.chosen_ids) - logprob(model, pair.prompt_ids, pair.rejected_ids)
        for pair in pairs
    )


@pytest.mark.parametrize("method", ["dpo", "scpo"])
def test_preference_training_raises_the_margin_of_chosen_over_rejected(run: Path, made: Any, method: Any) -> None:
    base, after = run.parent / "model", made(replace(OPTIONS, method=method, min_votes=1))
    pairs, selection = preference_pairs(read_voted(run), min_votes=1, seed=0)
    assert after.num_examples == len(pairs) == 4
    assert after.left_out == selection.left_out == {"all answers agree": 2}
    assert margin(after.path, pairs) > margin(base, pairs) + 0.1


def test_same_seed_gives_the_same_weights_and_metadata_is_written(run: Path, made: Any, tmp_path: Path) -> None:
    options = replace(OPTIONS, method="scpo", min_votes=1)
    again = distill(run, tmp_path / "again", options)
    first = made(options)
    assert (first.path / "model.safetensors").read_bytes() == (again.path / "model.safetensors").read_bytes()
    facts = json.loads((again.path / "distill.json").read_text())
    assert facts["options"]["min_votes"] == 1 and facts["num_examples"] == 4
    assert facts["mean_weight"] == pytest.approx((2 / 4 + 1 / 4) / 2)
    assert facts["num_updates"] == 3 and facts["provenances"] == {"majority": 4}


def test_training_ends_with_the_update_that_reaches_the_token_limit(run: Path, tmp_path: Path) -> None:
    made = distill(run, tmp_path / "out", replace(OPTIONS, max_tokens=25))
    assert (made.num_updates, made.num_tokens) == (2, 40), "4 completions of 5 tokens each per update"


def test_scpo_weights_pairs_by_vote_margin_and_equals_dpo_at_weight_one() -> None:
    import torch
    from torch import tensor

    from quorum.learner.offline import scpo_loss

    policy = tensor([-2.0, -3.0]), tensor([-4.0, -1.0])
    reference = tensor([-2.5, -3.0]), tensor([-3.5, -2.0])
    lengths, weights = tensor([2.0, 4.0]), tensor([0.75, 0.25])
    # Margins: (-2 + 4) - (-2.5 + 3.5) = 1 and (-3 + 1) - (-3 + 2) = -1; NLL per token: 1 and 0.75.
    by_hand = (0.75 * (math.log1p(math.exp(-0.1)) + 1.0) + 0.25 * (math.log1p(math.exp(0.1)) + 0.75)) / 2
    loss = scpo_loss(policy, reference, lengths, weights, beta=0.1, nll_weight=1.0)
    assert float(loss) == pytest.approx(by_hand, rel=1e-6)
    dpo = -torch.nn.functional.logsigmoid(tensor([0.1, -0.1])).mean()
    assert float(scpo_loss(policy, reference, lengths, torch.ones(2), beta=0.1, nll_weight=0.0)) == pytest.approx(
        float(dpo)
    )


def test_without_trl_the_error_names_the_extra(run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import importlib.util

    found = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda name, *rest: None if name == "trl" else found(name, *rest))
    with pytest.raises(ResourceError, match=r"pip install '\.\[distill\]'"):
        distill(run, tmp_path / "out", OPTIONS)


def test_the_command_prints_what_it_did_and_a_result_line(
    run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = f"--method dpo --min-votes 1 --epochs 1 --batch-size 4 --out {tmp_path / 'out'}"
    load_command("distill").main([str(run), *options.split()], standalone_mode=False)
    out = capsys.readouterr().out.splitlines()
    result = json.loads(out[-1].removeprefix("RESULT "))
    assert result["method"] == "dpo" and result["num_examples"] == 4 and result["num_updates"] == 1
    assert any("all answers agree" in line for line in out)


def test_directory_that_appears_during_training_is_kept(run: Path, tmp_path: Path, monkeypatch) -> None:
    offline = pytest.importorskip("quorum.learner.offline")
    out, make_trainer = tmp_path / "out", offline._trainer

    def fill_and_make(*arguments: Any) -> Any:
        out.mkdir()
        (out / "notes.txt").write_text("mine")
        return make_trainer(*arguments)

    monkeypatch.setattr(offline, "_trainer", fill_and_make)
    with pytest.raises(StorageError, match="not empty"):
        distill(run, out, OPTIONS)
    assert [file.name for file in out.iterdir()] == ["notes.txt"]
