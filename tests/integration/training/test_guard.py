"""Tests with a real run that collapses quickly: the guard rolls it back once, stops it, and stops it again on
resume.
"""

from __future__ import annotations

import json
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.evaluation_identity import current_evaluation_hash
from quorum.orchestration.records.guard_record import FILE_NAME, GuardRecord
from quorum.orchestration.records.jsonl import read_ledger, read_rows
from quorum.orchestration.records.run_dir import read_info
from tests.support.integration.run_helpers import quorum

pytestmark = [
    pytest.mark.stack,
    pytest.mark.slow,
    pytest.mark.timeout(900),
]


def collapsing(run: Path) -> list[str]:
    """Return arguments for the demo at ten times its learning rate, which loses its correct majorities within steps."""
    return [
        *("train", "demo", f"run.dir={run}", "run.num_steps=16", "learner.learning_rate=1e-3"),
        *("rollout.num_samplers=1", "learner.num_ranks=1", "rollout.prompts_per_step=16"),
        *("rollout.completions_per_prompt=8", "evaluation.completions_per_prompt=8"),
        *("evaluation.every_steps=2", "evaluation.data.0.size=40", "report.tensorboard=false"),
        *("checkpoint.every_steps=2", "checkpoint.keep_best=1", "checkpoint.best_metric=eval/health"),
        *("guard.on_alarm=[lower_lr, rollback]", "guard.max_rollbacks=1", "guard.learning_rate_factor=0.9"),
    ]


def test_collapse_is_rolled_back_once_then_stops_the_run_even_after_a_resume(tmp_path: Path) -> None:
    run = tmp_path / "run"
    done = quorum(*collapsing(run), timeout=500)
    assert done.code == 6, done.output[-3000:]
    assert "The guard stopped the run" in done.output and "eval/" in done.output

    record = GuardRecord(run)
    alarms = [row for row in record.rows if row.kind == "alarm"]
    assert [row.branch for row in alarms] == [0, 1] and record.branch == 1
    assert alarms[0].actions == ("lower_lr", "rollback") and alarms[1].actions == ("lower_lr", "stop")
    back = alarms[0].rollback_to
    assert back is not None and back < alarms[0].step

    info = read_info(run)
    assert (info.branch, info.state) == (1, "stopped")
    best = json.loads((run / "checkpoints" / "best").read_text())
    assert best["evaluation"] == current_evaluation_hash(run) and "others" not in best, "every attempt evaluates alike"
    rows = read_metrics(run).to_pylist()
    assert {row["branch"] for row in rows if row["step"] > back} == {1}, "the newer branch's rows win"
    assert {row.branch for row in read_ledger(run)} == {0, 1}
    every = [row for row in read_rows(run / "metrics.jsonl") if row.get("learn/learning_rate")]
    rates = {(row["branch"], row["step"]): row["learn/learning_rate"] for row in every}
    assert rates[1, back] == pytest.approx(0.9 * rates[0, back])
    hashes = {(row.branch, row.group_id): row.tokens_hash for row in read_ledger(run)}
    redrawn = [(hashes[0, group], hashes[1, group]) for branch, group in hashes if branch and (0, group) in hashes]
    assert redrawn and all(old != new for old, new in redrawn), "a rollback must sample with new seeds"

    recorded = (run / FILE_NAME).read_bytes()
    again = quorum("train", "--resume", str(run), timeout=300)
    assert again.code == 6, again.output[-3000:]
    assert (run / FILE_NAME).read_bytes() == recorded, "the same steps give the same alarms and actions"

    replayed = quorum("guard", "--replay", str(run), timeout=60)
    assert replayed.code == 0 and json.loads(replayed.output.splitlines()[-1].removeprefix("RESULT "))["alarm_step"]


def test_switch_to_anchored_labels_survives_the_rollback_and_a_resume(tmp_path: Path) -> None:
    run, actions = tmp_path / "run", "guard.on_alarm=[switch_vote, rollback]"
    words = [word for word in collapsing(run) if not word.startswith("guard.on_alarm")]
    done = quorum(*words, actions, "guard.when_spent=log", "run.num_steps=8", timeout=500)
    assert done.code == 0, done.output[-3000:]
    switched = GuardRecord(run).last_rollback
    assert switched is not None and switched.actions == ("switch_vote", "rollback")
    again = quorum("train", "--resume", str(run), "run.num_steps=9", timeout=300)
    assert again.code == 0, again.output[-3000:]
    for branch, label in ((0, "majority"), (1, "anchored")):
        files = sorted((run / "groups").glob(f"step-*.b{branch:02d}.*.parquet"))
        found = {
            name for file in files for name in pq.read_table(file, columns=["provenance"])["provenance"].to_pylist()
        }
        assert found == {label}, f"branch {branch}: {found}"
