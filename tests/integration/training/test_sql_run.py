"""The configuration on the page about SQL runs in the real driver, and the audit executes its reference queries."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum.orchestration.records.group_table import closed_files, read_file
from quorum.orchestration.records.jsonl import read_rows
from tests.support.integration.run_helpers import ROOT, quorum
from tests.unit.docs.pages import blocks, read_page

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]

PAGE = read_page("how-to/vote-on-sql.md")
ROME = ["SELECT name FROM staff WHERE city = 'Rome'", "```sql\nselect name from staff where city > 'P';\n```"]
OSLO = "SELECT name FROM staff WHERE city = 'Oslo'"


def test_queries_are_rewarded_and_audited_by_their_results(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    exec(blocks(PAGE, "python")[0], {})
    Path("sql.yaml").write_text(blocks(PAGE, "yaml")[0])
    engine = {"name": "fake", "options": {"answers": [*ROME, OSLO, "DELETE FROM staff"], "weights": [4, 4, 1, 1]}}
    command = ["train", "sql.yaml", f"model.path={ROOT / 'data/demo/base'}", f"rollout.engine={json.dumps(engine)}"]
    command += ["run.mode=rollout_only", "run.num_steps=2", "rollout.completions_per_prompt=16"]
    command += ["data.max_prompt_tokens=100", "rollout.max_completion_tokens=100"]

    Path("staff.db").rename("moved.db")
    refused = quorum(*command, "--dry-run", cwd=tmp_path)
    assert refused.code != 0 and "Cannot read the SQLite database" in refused.output, refused.output
    before = Path("moved.db").rename("staff.db").read_bytes()
    finished = quorum(*command, cwd=tmp_path)
    assert finished.code == 0, finished.output

    run = tmp_path / "runs/sql"
    scores = {
        (row["step"], row["group_id"]): row for row in read_rows(run / "audit/prompts.jsonl") if row["role"] == "train"
    }
    groups = [row for file in closed_files(run).values() for row in read_file(file.path).to_pylist()]
    assert len(groups) == len(scores) == 4
    for group in groups:
        texts, score = [one["text"] for one in group["completions"]], scores[group["step"], group["group_id"]]
        assert set(ROME) <= set(texts) and group["rewards"] == [float(text in ROME) for text in texts]
        right = ROME if "Rome" in score["reference"] else [OSLO]
        assert score["average_accuracy"] == sum(text in right for text in texts) / 16
    assert [row["audit/label_accuracy"] for row in read_rows(run / "audit/labels.jsonl")] == [0.5, 0.5]
    [evaluation] = read_rows(run / "audit/eval.jsonl")  # A run without a learner is evaluated only once.
    assert evaluation["eval/majority_accuracy"] == 0.5
    assert Path("staff.db").read_bytes() == before
    again = quorum("vote", "runs/sql", cwd=tmp_path)
    assert again.result["rules"]["majority"]["label_accuracy"] == 0.5, again.output
