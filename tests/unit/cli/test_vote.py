"""Tests the output and error messages of `quorum vote`, with and without ground-truth answers."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
import typer
import yaml

from quorum.cli.main import run
from quorum.types import Role
from tests.support.run_builder import close_step, make_run

RULES = ["majority", "majority,min_agreement=0.6", "soft"]
GIVEN = [word for rule in RULES for word in ("--rule", rule)]


@pytest.fixture
def finished(tmp_path: Path) -> Path:
    """Create a run with three groups: a correct 3-of-4 majority, a wrong 2-of-4 majority and a tie."""
    folder = tmp_path / "run"
    config = make_run(folder, references=["7", "8", "9"])
    close_step(folder, config, 0, {0: ["7", "7", "7", "3"], 1: ["1", "1", "8", None]}, Role.TRAIN)
    close_step(folder, config, 1, {2: ["9", "9", "4", "4"]}, Role.TRAIN)
    return folder


def called(*words: str | Path) -> int:
    with pytest.raises((SystemExit, typer.Exit)) as caught:
        run(["vote", *map(str, words)])
    return getattr(caught.value, "exit_code", getattr(caught.value, "code", None))


def result(text: str) -> dict[str, Any]:
    last = text.strip().splitlines()[-1]
    assert last.startswith("RESULT ")
    return json.loads(last.removeprefix("RESULT "))


def cells(text: str, rule: str) -> list[str]:
    [line] = [line for line in text.splitlines() if line.split()[:1] == [rule]]
    return line.split()[1:-1]


def test_output_compares_the_metrics_of_three_rules(finished: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert called(finished, *GIVEN) == 0
    text = capsys.readouterr().out
    assert "3 groups of 4 completions" in text and "extractor=last_number" in text
    assert "3 prompts have a ground-truth answer" in text
    header = ["groups", "labelled", "kept", "agreement", "label acc.", "reward acc.", "abstained", "answers", "seconds"]
    assert [re.search(rf"^rule .*{re.escape(title)}", text, re.MULTILINE) is not None for title in header] == [True] * 9
    assert cells(text, RULES[0]) == ["3", "66.7%", "66.7%", "0.417", "0.625", "0.438", "50.0%", "62.5%", "8.3%", "2.00"]
    assert cells(text, RULES[1]) == [
        "3",
        "33.3%",
        "33.3%",
        "0.417",
        "0.750",
        "0.375",
        "100.0%",
        "100.0%",
        "8.3%",
        "2.00",
    ]
    assert cells(text, RULES[2]) == [
        "3",
        "66.7%",
        "100.0%",
        "0.583",
        "0.514",
        "0.146",
        "50.0%",
        "58.3%",
        "8.3%",
        "2.00",
    ]
    fields = result(text)
    assert (fields["bench"], fields["num_groups"], fields["num_references"]) == ("vote", 3, 3)
    assert list(fields["rules"]) == RULES
    assert fields["rules"]["soft"]["reward_accuracy"] == 0.5833
    assert fields["rules"]["majority"]["seconds"] < 30


def test_missing_ground_truth_hides_accuracies_but_does_not_change_votes(
    finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert called(finished, *GIVEN, "--out", tmp_path / "with.parquet") == 0
    with_references = capsys.readouterr().out
    (tmp_path / "sums.jsonl").unlink()
    assert called(finished, *GIVEN, "--out", tmp_path / "without.parquet") == 0
    text = capsys.readouterr().out
    assert re.search(r"ground-truth answers could not be loaded: .*sums\.jsonl", text)
    for rule in RULES:
        before, after = cells(with_references, rule), cells(text, rule)
        assert after[6:8] == ["-", "-"] and after[:6] + after[8:] == before[:6] + before[8:]
    assert result(text)["rules"]["majority"]["label_accuracy"] is None
    votes = pq.read_table(tmp_path / "with.parquet")
    assert votes.equals(pq.read_table(tmp_path / "without.parquet"))
    assert len(votes) == 9
    assert votes.to_pylist()[2]["end_state"] == "dropped:no_label"
    assert not list(tmp_path.glob(".*tmp"))


@pytest.mark.slow
def test_table_input_uses_its_answer_column(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rows = [
        {"prompt_id": "a", "completions": ["so 1/2", "0.5", "0.5", "3"], "answer": "1/2"},
        {"prompt_id": "b", "completions": ["8", "8", "8", "8"], "answer": "8"},
    ]
    table = tmp_path / "samples.jsonl"
    table.write_text("".join(json.dumps(row) + "\n" for row in rows))
    rule = "majority,extractor=last_number"
    assert called(table, "--rule", rule) == 0
    text = capsys.readouterr().out
    assert "2 prompts have a ground-truth answer. Accuracies use the value equivalence" in text
    assert cells(text, rule)[6] == "100.0%"
    assert called(table, "--rule", rule, "--grader", "exact") == 0
    assert cells(capsys.readouterr().out, rule)[6] == "50.0%"
    assert called(table) == 0
    assert cells(capsys.readouterr().out, "majority")[:2] == ["2", "100.0%"]
    assert called(table, "--rule", "majority,extractor=boxed") == 0
    assert cells(capsys.readouterr().out, "majority,extractor=boxed")[8] == "100.0%", "all abstain"


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (["no_such_run"], 3, "no such file or run"),
        (["RUN", "--rule", "majorty"], 2, "--rule majorty: no plug-in is called 'majorty'; did you mean 'majority'?"),
        (["RUN", "--rule", "majority,min_agrement=1"], 2, "did you mean min_agreement?"),
        (["RUN", "--answers", "nowhere.jsonl"], 3, "nowhere.jsonl given to --answers does not exist"),
        (["RUN", "--grader", "exactt"], 2, "did you mean 'exact'?"),
        (["RUN", "--out", "no/such/folder/votes.parquet"], 2, "--out must be a file in an existing directory"),
        (["RUN", "RUN"], 3, "is a directory, but several paths were given"),
    ],
)
def test_invalid_input_prints_a_one_line_error_and_no_output(
    finished: Path, words: list[str], code: int, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert called(*[str(finished) if word == "RUN" else word for word in words]) == code
    captured = capsys.readouterr()
    assert message in captured.err and captured.err.count("\n") == 1
    assert captured.out == ""


def test_answers_that_match_no_prompt_are_an_error(
    finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    answers = tmp_path / "other.jsonl"
    answers.write_text('{"prompt_id": "x", "answer": "7"}\n')
    assert called(finished, "--answers", answers) == 3
    assert "none of its 1 answers belongs to a prompt" in capsys.readouterr().err


@pytest.mark.parametrize("out", ["rows.jsonl", "answers.jsonl"])
def test_output_never_overwrites_an_input(tmp_path: Path, out: str) -> None:
    rows, answers = tmp_path / "rows.jsonl", tmp_path / "answers.jsonl"
    rows.write_text('{"prompt_id": "a", "completions": ["\\\\boxed{1}", "\\\\boxed{1}"]}\n')
    answers.write_text('{"prompt_id": "a", "answer": "1"}\n')
    before = (rows.read_text(), answers.read_text())
    assert called(rows, "--answers", answers, "--out", tmp_path / out) == 2
    assert (rows.read_text(), answers.read_text()) == before


@pytest.mark.slow
def test_verifier_applies_only_from_a_preset(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = tmp_path / "run"
    config = make_run(folder, references=["3"])
    close_step(folder, config, 0, {0: ["7", "7", "7", "3"]}, Role.TRAIN)
    settings = yaml.safe_load((folder / "config.yaml").read_text())
    settings.setdefault("voting", {})["verifier"] = "tests.support.reward_examples:is_three"
    for path in (folder / "config.yaml", tmp_path / "mine.yaml"):
        path.write_text(yaml.safe_dump(settings))
    verified = f"majority,preset={tmp_path / 'mine.yaml'}"
    assert called(folder, "--rule", "majority", "--rule", verified) == 0
    output = capsys.readouterr().out
    assert "voting.verifier are not applied by default" in output
    assert [result(output)["rules"][rule]["label_accuracy"] for rule in ("majority", verified)] == [0, 1]


def test_balanced_votes_on_a_whole_table_and_refuses_small_steps(
    finished: Path, tmp_path: Path, monkeypatch, capsys
) -> None:
    monkeypatch.setattr("quorum.offline.revote.PART_CHARACTERS", 1)
    rows = [{"completions": list(votes), "answer": votes[-1]} for votes in ["111"] * 4 + ["112"] * 4]
    table, out = tmp_path / "table.jsonl", tmp_path / "votes.parquet"
    table.write_text("\n".join(map(json.dumps, rows)))
    assert not called(table, "--rule", "balanced", "--out", out)
    assert pq.read_table(out)["pseudo_label"].to_pylist() == list("11112222")
    assert called(finished, "--rule", "balanced")
    assert "at least 8 prompts per batch, but got 2" in capsys.readouterr().err
