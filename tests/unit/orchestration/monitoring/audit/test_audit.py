"""Tests of the audit: its result rows, its subprocess, and the pass rates of labeling runs."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from quorum.analysis.report.run_view import RunView
from quorum.data.ground_truth.references import read_label_rows
from quorum.orchestration.monitoring.audit import audit_scores
from quorum.orchestration.monitoring.audit.audit import AuditProcess
from quorum.orchestration.monitoring.audit.auditor import run as run_audit
from quorum.orchestration.monitoring.audit.auditor import write_pass_rates
from quorum.orchestration.monitoring.metrics import METRICS, read_metrics
from quorum.orchestration.records.jsonl import needs_reference, read_rows
from quorum.types import Role
from tests.support.run_builder import audit, close_step, make_run, prompt_id

ROOT = Path(__file__).parents[5]
TRAIN = {0: ["7", "7", "7", "3"], 1: ["1", "1", "8", None], 2: [None, None, None, None]}


@pytest.fixture
def run(tmp_path: Path) -> Path:
    return tmp_path / "run"


def test_training_step_is_scored_against_ground_truth(run: Path) -> None:
    config = make_run(run)
    close_step(run, config, 0, TRAIN, Role.TRAIN)
    before = {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}
    audit(run, config)
    (row,) = read_rows(run / "audit/labels.jsonl")
    assert (row["step"], row["branch"], row["incarnation"]) == (0, 0, 0)
    assert row["audit/num_references"] == 3
    assert RunView(run).label_accuracy()[0] == "50% on 2 prompts"
    assert row["audit/label_accuracy"] == 1 / 2
    assert row["audit/reward_accuracy"] == (4 + 1) / 8
    assert row["audit/average_accuracy"] == pytest.approx((3 / 4 + 1 / 4 + 0) / 3)
    assert row["audit/majority_accuracy"] == pytest.approx(1 / 3)
    assert row["audit/generation_verification_gap"] == pytest.approx(0.0)
    assert row["audit/lucky_hit_share"] == 1 / 4
    shares = [row[name] for name in METRICS if name.startswith("audit/pass_rate_share_")]
    assert shares == pytest.approx([1 / 3, 1 / 3, 0, 1 / 3, 0, 0])
    assert {name for name in row if "/" in name} <= METRICS.keys()
    assert read_metrics(run)["audit/label_accuracy"].to_pylist() == [0.5]
    new = {path for path in run.rglob("*") if path.is_file()} - before.keys()
    assert new and all(path.is_relative_to(run / "audit") for path in new), "the audit must write only under audit/"
    assert all(path.read_bytes() == data for path, data in before.items())


def test_restarted_audit_scores_only_new_files_and_marks_correctness_changes(run: Path) -> None:
    config = make_run(run)
    for step, answer in [(0, "7"), (2, "1"), (4, "7")]:
        close_step(run, config, step, {0: [answer] * 2, 1: ["8", "8"]}, Role.EVAL)
        audit(run, config)
    rows = read_rows(run / "audit/prompts.jsonl")
    changes = [(row["step"], row["change"]) for row in rows if row["group_id"] == 0]
    assert changes == [(0, None), (2, "lost"), (4, "gained")]
    assert all(row["change"] is None for row in rows if row["group_id"] == 1)
    assert (rows[2]["reference"], rows[2]["answer"], rows[2]["is_correct"]) == ("7", "1", False)
    close_step(run, config, 2, {0: ["7", "7"], 1: ["8", "8"]}, Role.EVAL, incarnation=1)
    audit(run, config)
    assert [row["step"] for row in read_rows(run / "audit/eval.jsonl")] == [0, 2, 4, 2]
    assert read_metrics(run)["eval/average_accuracy"].to_pylist() == [1.0, 1.0, 1.0]


def test_greedy_completions_are_scored_with_the_evaluation_of_the_same_attempt(run: Path) -> None:
    config = make_run(run, ("7", "8", None))
    for step, incarnation in ((0, 0), (2, 1)):
        close_step(run, config, step, {0: ["7"], 1: [None], 2: ["9"]}, Role.GREEDY)
        close_step(run, config, step, {0: ["7", "1"], 1: ["1", "1"], 2: ["9", "9"]}, Role.EVAL, incarnation)
    audit(run, config)
    first, repeated = read_rows(run / "audit/eval.jsonl")
    assert (first["eval/greedy_accuracy"], first["eval/average_accuracy"]) == (0.5, 0.25)
    assert first["sources"]["sums"]["greedy_accuracy"][0] == 0.5 and "eval/greedy_accuracy" not in repeated
    greedy = [(row.get("greedy_answer"), row.get("greedy_correct")) for row in read_rows(run / "audit/prompts.jsonl")]
    assert greedy == [("7", True), (None, False), (None, None), (None, None)]
    assert needs_reference("eval/greedy_accuracy"), "the collapse guard must not see it"


def test_evaluation_interrupts_a_training_step_without_changing_its_scores(tmp_path: Path, monkeypatch) -> None:
    calm, run = tmp_path / "calm", tmp_path / "run"
    calm_config, config = make_run(calm), make_run(run)
    close_step(calm, calm_config, 0, TRAIN, Role.TRAIN)
    audit(calm, calm_config)
    close_step(run, config, 0, TRAIN, Role.TRAIN)
    batch_sizes, score_rows = [], audit_scores.score_rows

    def finish_evaluation_during_first_part(rows, references, grader):
        if not batch_sizes:
            close_step(run, config, 1, {0: ["7", "7"], 1: ["8", None]}, Role.EVAL)
        batch_sizes.append(rows.num_rows)
        return score_rows(rows, references, grader)

    monkeypatch.setattr(audit_scores, "PROMPTS_PER_PART", 1)
    monkeypatch.setattr(audit_scores, "score_rows", finish_evaluation_during_first_part)
    audit(run, config)
    assert batch_sizes == [1, 2, 1, 1], "the evaluation's two prompts follow the step's first part"
    assert [row["eval/average_accuracy"] for row in read_rows(run / "audit/eval.jsonl")] == [0.75]
    assert read_rows(run / "audit/labels.jsonl") == read_rows(calm / "audit/labels.jsonl")
    assert read_rows(run / "audit/prompts.jsonl")[2:] == read_rows(calm / "audit/prompts.jsonl")


@pytest.fixture
def process(run: Path) -> Iterator[tuple[AuditProcess, Path]]:
    make_run(run)
    started = AuditProcess.start(run)
    yield started, run
    started.stop(timeout=0.1)


def test_audit_process_scores_finished_files_and_exits_on_request(process: tuple[AuditProcess, Path]) -> None:
    started, run = process
    config = make_run(run)
    close_step(run, config, 0, {0: ["7", "7"], 1: ["8", None]}, Role.EVAL)
    values = started.wait_for(0, Role.EVAL, timeout=60)
    assert values is not None and (values["eval/average_accuracy"], values["eval/abstain_share"]) == (0.75, 0.25)
    row = started.wait_for_row(0, Role.EVAL, timeout=60)
    assert row is not None and row["sources"]["sums"]["num_prompts"] == 2
    assert started.wait_for(5, Role.EVAL, timeout=0.1) is None
    os.kill(started.pid, signal.SIGTERM)  # Ray sends SIGTERM to all processes of a stopped job.
    close_step(run, config, 0, TRAIN, Role.TRAIN)
    assert started.stop(timeout=60)
    labels = started.wait_for(0, Role.TRAIN, timeout=0)
    assert labels is not None and labels["audit/label_accuracy"] == 0.5
    assert started.failure is None


@pytest.mark.slow
def test_warning_about_ground_truth_reaches_the_driver_once_and_without_the_answer(run: Path, caplog) -> None:
    config = make_run(run)
    close_step(run, config, 0, TRAIN, Role.TRAIN)
    close_step(run, config, 0, TRAIN, Role.EVAL)
    data = run.parent / "sums.jsonl"
    rows = [json.loads(line) for line in data.read_text().splitlines()]
    rows[1]["answer"] = "9.87654E+11"
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    (run / "audit").mkdir(exist_ok=True)
    (run / "audit/audit.log").write_text("ground-truth warning: from before the resume\n")
    started = AuditProcess.start(run)
    assert started.stop(timeout=60)
    assert started.wait_for(0, Role.TRAIN, timeout=0)
    [message] = caplog.messages
    started.show_warnings()
    assert caplog.messages == [message]
    assert "sums.jsonl line 2" in message and "spreadsheet" in message
    assert "87654" not in message


@pytest.mark.slow
def test_audit_with_unreadable_data_reports_the_failure_and_ends_waits(run: Path) -> None:
    close_step(run, make_run(run), 0, TRAIN, Role.TRAIN)
    (run.parent / "sums.jsonl").unlink()
    started = AuditProcess.start(run)
    assert started.wait_for(0, Role.TRAIN, timeout=60) is None
    assert started.failure is not None and "sums.jsonl" in started.failure and "code 3" in started.failure
    assert not started.stop(timeout=5)


def test_audit_killed_after_the_stop_timeout_is_not_reported_as_failed(process: tuple[AuditProcess, Path]) -> None:
    started, _ = process
    assert not started.stop(timeout=0.01) and started.failure is None


@pytest.mark.slow
def test_audit_command_scores_a_finished_run_once_and_exits(run: Path) -> None:
    close_step(run, make_run(run), 0, TRAIN, Role.TRAIN)
    command = [sys.executable, "-m", "quorum.orchestration.monitoring.audit.audit", str(run)]
    subprocess.run(command, check=True, timeout=60, cwd=ROOT, stdin=subprocess.DEVNULL)
    assert len(read_rows(run / "audit/labels.jsonl")) == 1
    wrong = subprocess.run([*command, "--folow"], timeout=60, cwd=ROOT, capture_output=True, check=False)
    assert wrong.returncode == 2 and b"usage" in wrong.stderr


# ---- Pass rates of the groups that `quorum label` generates

LABELS = {0: ["7", "7", "3", None], 1: ["1", "1", "8", "1"], 2: ["9", "9", "9", "9"]}


def test_pass_rate_is_the_fraction_of_correct_completions_per_prompt(run: Path) -> None:
    config = make_run(run, ("7", "8", None))
    close_step(run, config, 0, {0: LABELS[0]}, Role.LABEL)
    close_step(run, config, 1, {1: LABELS[1], 2: LABELS[2]}, Role.LABEL)
    path = run / "audit" / "pass_rates.parquet"
    assert write_pass_rates(run, config) == (path, 2)
    rows = {row["prompt_id"]: row for row in pq.read_table(path).to_pylist()}
    first, second = rows[prompt_id(config, 0)], rows[prompt_id(config, 1)]
    assert (first["pass_rate"], first["num_completions"], first["is_label_correct"]) == (0.5, 4, True)
    assert (second["pass_rate"], second["num_correct"], second["is_label_correct"]) == (0.25, 1, False)
    path.unlink()
    assert run_audit(run, should_follow=False) == 0, "the command must write missing pass rates"
    read = read_label_rows(str(path), ("prompt_id", "pass_rate"), path.name)
    assert {row["prompt_id"]: row["pass_rate"] for row in read} == {
        name: row["pass_rate"] for name, row in rows.items()
    }


def test_no_pass_rates_are_written_without_ground_truth(run: Path) -> None:
    config = make_run(run, (None, None, None))
    close_step(run, config, 0, LABELS, Role.LABEL)
    assert write_pass_rates(run, config) is None
    assert not (run / "audit").exists()
