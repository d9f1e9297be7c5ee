"""Records, tool calls, classes, queries and free text are scored against ground truth and shown as inert text."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from html import escape
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorum.analysis.inspect.group_view import group_json, group_part
from quorum.analysis.inspect.index import RunIndex
from quorum.analysis.report.report import write_report
from quorum.experiments.probe import TrialResult
from quorum.orchestration.monitoring.audit.audit_scores import score_table
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.orchestration.records.jsonl import needs_reference, read_rows
from quorum.types import Role
from quorum.voting.api import Voting
from tests.support.builders import make_completion
from tests.support.run_builder import audit, group_on, make_run
from tests.support.sql_databases import create_staff

ANN = {"name": "Ann", "answer": "So 2 * 3 = 6", "tags": ["a", "b"]}
"""A record with a field and a sentence from which the ground truth of a short answer would be cut."""


def evaluate(
    folder: Path, voting: dict, rows: Sequence[dict], texts: Sequence[str], suffix: str = "jsonl", **source: Any
) -> tuple[list[float], dict]:
    """Vote on the same `texts` for each data row and audit the run `folder/run`.

    Return the accuracy of each scored prompt, and the evaluation's metrics.
    """
    rows, data, run = [{"prompt": "Who?", **row} for row in rows], folder / f"rows.{suffix}", folder / "run"
    if suffix == "parquet":
        pq.write_table(pa.Table.from_pylist(rows), data)
    else:
        data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    sources = [{"path": str(data), **source}]
    config = make_run(run, data={"train": sources}, evaluation={"data": sources}, voting=voting)
    completions = tuple(make_completion(i, [5], text=text) for i, text in enumerate(texts))
    groups = [
        replace(group_on(config, index, texts, Role.EVAL), completions=completions, columns=row)
        for index, row in enumerate(rows)
    ]
    with Voting(config.voting) as voter:
        tallies = voter.tally(groups, extractors=[source.get("extractor")] * len(groups))
    records = [StepRecord(group.key, tally) for group, tally in zip(groups, tallies, strict=True)]
    GroupLogWriter(str(run), 0).close_step(0, 0, Role.EVAL, records, *groups)
    audit(run, config)
    return [row["average_accuracy"] for row in read_rows(run / "audit/prompts.jsonl")], read_rows(
        run / "audit/eval.jsonl"
    )[0]


@pytest.mark.parametrize(
    ("reference", "suffix"),
    [
        (ANN, "jsonl"),
        (ANN, "parquet"),
        (json.dumps(dict(reversed(ANN.items())), indent=2), "jsonl"),
        (repr(ANN), "jsonl"),
    ],
)
def test_a_record_is_scored_whole_and_by_field(tmp_path: Path, reference: Any, suffix: str) -> None:
    texts = [json.dumps(ANN), f"```json\n{json.dumps(ANN, indent=1)}\n```", json.dumps(ANN | {"name": "Bo"}), "No."]
    accuracies, metrics = evaluate(tmp_path, {"extractor": "json"}, [{"answer": reference}], texts, suffix)
    assert accuracies == [0.5] and metrics["eval/majority_accuracy"] == 1
    assert metrics["eval/reference_similarity"] == (1 + 1 + 3 / 4) / 4 and "68.8%" in score_table(metrics)


def test_a_list_is_one_record_and_a_source_can_name_the_extractor(tmp_path: Path) -> None:
    rows, texts = [{"answer": ["a", "b"]}], ['["a", "b"]', '["a"]', '["b", "a"]', "a"]
    assert evaluate(tmp_path, {}, rows, texts, extractor="json")[0] == [0.25]


@pytest.mark.slow
def test_null_fields_that_parquet_adds_to_tool_calls_are_ignored(tmp_path: Path) -> None:
    calls = [{"name": "weather", "arguments": {"city": "Rome"}}, {"name": "sleep", "arguments": {"hours": 3}}]
    texts = ["[weather(city='Rome')]", f"<tool_call>{json.dumps(calls[0])}</tool_call>", "[sleep(hours=3)]", "No."]
    rows = [{"answer": [call]} for call in calls]
    assert evaluate(tmp_path, {"extractor": "tool_call"}, rows, texts, "parquet")[0] == [0.5, 0.25]


def test_classes_are_matched_by_name_and_unknown_ones_are_left_out(tmp_path: Path, caplog) -> None:
    voting = {"extractor": {"name": "label", "options": {"classes": ["card_lost", "none"]}}}
    rows = [{"answer": answer} for answer in ("Card lost", "none", ["none", "card_lost"], 1)]
    accuracies, metrics = evaluate(tmp_path, voting, rows, ["card_lost", "Label: Card Lost", "None", "?"])
    assert accuracies == [0.5, 0.25, 0.75] and "eval/reference_similarity" not in metrics
    assert "leaves out 1 of the 4 prompts" in caplog.text


def test_free_text_is_scored_by_similarity_to_the_whole_reference(tmp_path: Path) -> None:
    reference = "So she bought 3 apples"
    voting, rows = {"extractor": "text", "rule": "consensus"}, [{"answer": ["Zzz", reference]}]
    accuracies, metrics = evaluate(tmp_path, voting, rows, [reference, "So she bought 3 pears"])
    assert accuracies == [0.5] and 0.75 < metrics["eval/reference_similarity"] < 0.95


@pytest.mark.slow
def test_a_reference_query_runs_on_the_prompts_own_database(tmp_path: Path) -> None:
    first, second = create_staff(tmp_path / "a.db"), create_staff(tmp_path / "b.db", [("<b>", "Rome", 38)])
    voting = {"extractor": "sql", "equivalence": {"name": "sql", "options": {"column": "db"}}, "columns": ["db"]}
    reference = "SELECT name\n\nFROM staff WHERE age > 35 -- So 5 * 7 = 35"
    rows = [{"db": first, "answer": reference}, {"db": second, "answer": f"```sql\n{reference}\n```"}]
    rows += [{"db": first, "answer": "SELECT missing FROM staff"}]
    texts = ["SELECT name FROM staff WHERE age > 36", *["SELECT name AS a_b FROM staff"] * 2, "SELECT 1"]
    accuracies, metrics = evaluate(tmp_path, voting, rows, texts)
    assert accuracies == [0.25, 0.75] and metrics["eval/majority_accuracy"] == 0.5
    for text in (score_table(metrics), write_report(tmp_path / "run").read_text()):
        assert "leaves out 1 prompt with unusable ground truth" in text
    index = RunIndex(tmp_path / "run").of(Role.EVAL)
    page = group_part(index, 0, 1)
    assert escape("1 row: '<b>' #") in page and "<b>" not in page and "<math" not in page
    assert json.loads(group_json(index, 0, 1))["answers"][0]["result"].startswith("1 row: '<b>' #")


def test_pages_show_a_record_as_indented_inert_text(tmp_path: Path) -> None:
    record = {"first_name": "<script>alert(1)</script>", "price": "$a$"}
    evaluate(tmp_path, {"extractor": "json"}, [{"answer": record}], [json.dumps(record)] * 2)
    inspected = group_part(RunIndex(tmp_path / "run").of(Role.EVAL), 0, 0)
    assert needs_reference("eval/reference_similarity"), "the guard must not see this metric"
    assert "Similarity to ground truth" in write_report(tmp_path / "run").read_text()
    for page in (inspected, write_report(tmp_path / "run").read_text()):
        assert page.count(escape(json.dumps(record, indent=2))) >= 2, "the answer and the ground truth"
        assert "<script" not in page and "<math" not in page


def test_a_trial_on_free_text_is_judged_by_similarity() -> None:
    trial = TrialResult(1.0, 0.2, 0.0, 20, (0.0, 0.0), None, accuracy=(0.0, 0.0), is_free_text=True)
    assert "without ground truth" in trial.objections[0]
    assert "+1.0 points" in replace(trial, similarity=(0.4, 0.41)).objections[0]
    assert replace(trial, similarity=(0.4, 0.5), collapse_step=10).objections
    text = replace(trial, similarity=(0.4, 0.5)).text()
    assert "from 40.0% to 50.0%." in text and text.endswith("\npromising")
