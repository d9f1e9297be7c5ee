"""`quorum eval`, `quorum probe` and `quorum controls` run on a simulated GPU, whose model always gives one answer."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum.cli.experiment import controls
from quorum.cli.models import evaluate, probe
from quorum.configs.load import dump_config, load_config
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_reader import RunReader
from quorum.rollout.engines.fake import FakeOptions
from tests.simulation import gpu_node
from tests.simulation.settings import SMALL, node_of, overrides_for
from tests.support.sql_databases import create_staff

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("engine")]

SQL = "voting.equivalence={name: sql, options: {databases: [staff.db]}}"
TASKS = {
    "json": (["voting.extractor=json"], '{"name": "Ann", "age": 31}', '{"age": 31, "name": "Ann"}', '{"name": "Bob"}'),
    "label": (["voting.extractor={name: label, options: {classes: [good, bad]}}"], "Good.", "good", "bad"),
    "sql": (
        ["voting.extractor=sql", SQL],
        "SELECT name FROM staff WHERE age > 40",
        "SELECT name FROM staff WHERE age = 45",
        "SELECT city FROM staff",
    ),
}
"""For each task: its settings, the model's completion, ground truth that matches it, and ground truth that does not."""


def set_up(task: str, folder: Path, monkeypatch: pytest.MonkeyPatch, *overrides: str) -> None:
    """Write my.yaml and 14 prompts. Only the last six have ground truth, and the model is right on four of those."""
    settings, completion, right, wrong = TASKS[task]
    monkeypatch.chdir(folder)
    monkeypatch.setattr(gpu_node, "FakeOptions", lambda **_: FakeOptions(answers=(completion,)))
    create_staff(folder / "staff.db")
    words = overrides_for(folder, load_config("srt"), SMALL)
    answers = [*[None] * 8, *[right] * 4, *[wrong] * 2]
    rows = [{"prompt": f"question {number}", "answer": answer} for number, answer in enumerate(answers)]
    Path("eval.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    words += ["run.seed=0", "guard={}", "checkpoint={}", "report.audit=true", "run.num_steps=1"]
    words += ["rollout.completions_per_prompt=4", "evaluation.completions_per_prompt=3", "voting.train={}"]
    words += ["rollout.prompts_per_step=2", "learner.updates_per_step=1", "data.prompt_suffix=", *settings, *overrides]
    config = load_config("srt", words)
    Path("my.yaml").write_text(json.dumps(config.model_dump(mode="json", exclude_unset=True)))
    assert dump_config(load_config("my.yaml")) == dump_config(config)


def result_of(output: str) -> dict:
    return json.loads(output.splitlines()[-1].removeprefix("RESULT "))


@pytest.mark.parametrize("task", ["sql", "json", "label"])
def test_eval_compares_the_majority_with_greedy_decoding(task, tmp_path, monkeypatch, capsys):
    set_up(task, tmp_path, monkeypatch, "evaluation.temperature=0")
    with node_of(SMALL, "h100", 1).running():
        evaluate(str(tmp_path / "model"), "eval.jsonl", temperature=[0, 1], preset="my.yaml", out=Path("out"))
    output = capsys.readouterr().out
    result = result_of(output)
    check = result["temperature_1"]["majority_check"]
    assert (check["num_prompts"], check["num_completions"], check["num_confidently_wrong"]) == (6, 3, 2)
    assert check["majority_accuracy"] == check["greedy_accuracy"] == pytest.approx(4 / 6)
    assert "majority_check" not in result["temperature_0"]
    assert "confidently wrong on 2 of the 6 prompts" in output and "prompt: 'question 12'" in output
    assert task != "sql" or f"majority:     '{TASKS[task][1]}" in output, "the query is shown, not its result"


@pytest.mark.parametrize("task", TASKS)
def test_probe_finds_ground_truth_beyond_the_evaluated_prompts(task, tmp_path, monkeypatch, capsys):
    set_up(task, tmp_path, monkeypatch)
    with node_of(SMALL, "h100", 1).running():
        probe(str(tmp_path / "model"), "eval.jsonl", preset="my.yaml", steps=1, prompts=5, out=Path("out"))
    output = capsys.readouterr().out
    result = result_of(output)
    check = result["majority_check"]
    assert (check["num_prompts"], check["num_confidently_wrong"]) == (5, 1)
    assert check["num_completions"] == 4, "the vote has the size that it has in training"
    assert check["majority_accuracy"] == result["greedy_accuracy"] == 0.8 and result["go"] is False
    assert result["majority_accuracy"] is None, "this key describes the first five prompts, which have no ground truth"


def test_controls_train_without_the_vote_and_are_not_repeated(tmp_path, monkeypatch, capsys):
    # The model always agrees with itself, so the gate removes every group from the user's run.
    set_up("json", tmp_path, monkeypatch, "voting.rule=fields", "voting.gate.max_agreement=0.9")
    with node_of(SMALL, "h100", 1).running():
        controls("my.yaml", ["evaluation.completions_per_prompt=2"], seeds=1)
    output = capsys.readouterr().out
    result = result_of(output)
    assert result["verdict"] == "undecided" and result["num_prompts"] == 6
    assert [model["greedy"] for model in result["models"].values()] == [[pytest.approx(4 / 6)]] * 4
    runs = {arm: tmp_path / "run-controls" / arm / "seed-0" for arm in ("vote", "format-only", "random")}
    ends = {
        arm: {state for table in RunReader(path).groups(["end_state"]) for state in table["end_state"].to_pylist()}
        for arm, path in runs.items()
    }
    assert ends == {"vote": {"dropped:above_threshold"}, "format-only": {"trained"}, "random": {"trained"}}
    assert {stored_config(path).evaluation.completions_per_prompt for path in runs.values()} == {2}
    controls("my.yaml", ["evaluation.completions_per_prompt=2"], seeds=1)  # No simulated GPU, so nothing can train.
    assert result_of(capsys.readouterr().out) == result
