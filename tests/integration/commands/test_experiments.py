"""Tests that an experiment's arms are ordinary runs, and that its summary metrics match theirs."""

from __future__ import annotations

import json
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from quorum.configs.load import load_config
from quorum.configs.yaml_text import write_yaml
from quorum.orchestration.records.run_reader import RunReader
from tests.support.integration.exact_runs import assert_same
from tests.support.integration.run_helpers import history, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]

SHARED = [
    "run.num_steps=2",
    "rollout.prompts_per_step=16",
    "rollout.completions_per_prompt=4",
    "rollout.num_samplers=1",
    "learner.num_ranks=1",
    "report.tensorboard=false",
]
DATA = load_config("demo").evaluation.data[0].model_dump(exclude_defaults=True) | {"size": 24}
FILE = {
    "title": "Three arms",
    "base": {"preset": "demo", "overrides": SHARED},
    "arms": {
        "gold": ["voting.labels=ground_truth", "learner.learning_rate=3e-4"],
        "srt": ["voting.rule=majority"],
        "again": ["voting.labels=ground_truth", "learner.learning_rate=3e-4", "report.trace=1"],
    },
    "evaluation": {"data": [DATA], "completions": 4},
    "figures": {name: {"name": name, "options": {"arm": "gold"}} for name in ("gain", "final")},
}


def test_identical_arms_give_identical_results_and_the_summary_matches_the_runs(tmp_path: Path) -> None:
    file, out = tmp_path / "three.yaml", tmp_path / "three"
    file.write_text(write_yaml(FILE))
    done = quorum("experiment", str(file), "run.baseline_dir=../../base", "--out", str(out))
    assert done.code == 0, done.output[-3000:]
    assert done.output.count("Reusing the base model's completions") == 4, "two later runs with two passes each"
    first, other, last = (out / arm / "seed-0" for arm in FILE["arms"])
    assert_same(first, last)
    assert history(first).weights != history(other).weights, "all arms are the same run: nothing was compared"

    result = done.result
    rows = [json.loads(line) for line in (first / "audit" / "eval.jsonl").read_text().splitlines()]
    accuracies = {row["step"]: row["eval/average_accuracy"] for row in rows}
    assert accuracies[0] > 0 and accuracies[2] > 0, "nothing was right: any figure would do"
    assert result["final"] == pytest.approx(accuracies[2], abs=1e-4)
    assert result["gain"] == pytest.approx(accuracies[2] - accuracies[0], abs=1e-4)
    assert (out / "three.md").is_file() and (out / "three.svg").is_file()

    again = quorum("experiment", str(file), "--out", str(out))
    assert again.code == 0 and again.output.count("already done") == 3
    assert again.result["final"] == result["final"]


def test_offline_arm_trains_on_base_model_groups_and_is_evaluated_like_other_arms(tmp_path: Path) -> None:
    file, out = tmp_path / "offline.yaml", tmp_path / "offline"
    arms = {"sft": {"distill": {"method": "sft", "learning_rate": 3e-4}}}
    figures = {"won": {"name": "gain", "options": {"arm": "sft"}}}
    file.write_text(write_yaml(FILE | {"arms": arms, "figures": figures}))
    done = quorum("experiment", str(file), "--out", str(out))
    assert done.code == 0, done.output[-3000:]
    run = out / "sft" / "seed-0"
    before, after = (
        json.loads((run / folder / "eval.jsonl").read_text().splitlines()[0])["eval/average_accuracy"]
        for folder in ("audit", "distilled/audit")
    )
    assert before != after, "the model that was measured learned nothing"
    assert done.result["won"] == pytest.approx(after - before, abs=1e-4)
    assert (run / "model" / "distill.json").is_file()


def test_stages_continue_from_the_exported_model_and_are_published(tmp_path: Path) -> None:
    file, out = tmp_path / "stages.yaml", tmp_path / "runs/experiments/stages"
    worked = ["voting.rule=format_only", 'voting.rewards=[vote, "quorum.experiments.rewards:shows_work"]']
    arms = {
        "untrained": ["run.mode=rollout_only", *worked],
        "first": {"overrides": FILE["arms"]["gold"], "evaluate": False},
        "second": {"starts_from": "first", "overrides": ["run.baseline_dir=../../base"]},
        "third": {"starts_from": "second", "overrides": ["run.baseline_dir=../../base"]},
    }
    figures = {"lead": {"name": "lead_over_best", "options": {"arm": "second", "of": "untrained"}}}
    file.write_text(write_yaml(FILE | {"arms": arms, "figures": figures}))
    done = quorum("experiment", str(file), "--publish", cwd=tmp_path)
    assert done.code == 0, done.output[-3000:]
    untrained, first, second, third = (RunReader(out / arm / "seed-0") for arm in arms)
    assert tmp_path / second.config.model.path == out / "first/seed-0/model" and not first.evaluations
    base, trained = (run.series("eval/average_accuracy") for run in (untrained, second))
    assert trained[0] != base[0], "the second stage started from the base model"
    assert done.result["lead"] == pytest.approx(trained[2] - base[0], abs=1e-4)
    assert done.output.count("Reusing the base model's completions") == 2, "the two passes of the third stage"
    assert third.series("eval/average_accuracy")[0] == trained[2] != trained[0]
    assert b"runs/experiments" not in pq.read_schema(tmp_path / "docs/results/stages.parquet").metadata[b"quorum.runs"]

    elsewhere = quorum("experiment", str(file), "--out", str(tmp_path / "other"), "--publish", cwd=tmp_path)
    assert "Skipping 4 of 4 runs" in elsewhere.output and elsewhere.result["lead"] == done.result["lead"]

    file.write_text(write_yaml(FILE | {"arms": arms | {"fourth": arms["third"]}, "figures": figures}))
    other = tmp_path / "other"
    extended = quorum("experiment", str(file), "--out", str(other), "--publish", cwd=tmp_path)
    assert extended.code == 0, extended.output[-3000:]
    assert not RunReader(other / "second/seed-0").evaluations and extended.result["lead"] == done.result["lead"]
    assert history(other / "fourth/seed-0").weights == history(out / "third/seed-0").weights
    assert "trained more than once" not in extended.output
