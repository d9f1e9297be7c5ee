"""The real driver evaluates greedily on two sets with the same file name, on a simulated GPU node."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum import read_ledger
from quorum.api import train
from quorum.configs.load import load_config
from quorum.orchestration.records.jsonl import is_evaluation, read_rows
from quorum.types import Role
from tests.simulation.settings import SMALL, node_of, overrides_for
from tests.support.settings_logs import make_earlier

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]


def run(folder: Path, *overrides: str) -> set[tuple[Role, int, float, int]]:
    """Train for two steps. Return the role, group size, temperature and length limit of all generation requests."""
    words = overrides_for(folder, load_config("srt", ["rollout.prompts_per_step=2"]), SMALL)
    for name, answer in (("short", "1"), ("long", "3")):  # The simulated engine answers 1 or 2.
        (folder / name).mkdir()
        (folder / name / "test.jsonl").write_text(json.dumps({"prompt": name, "answer": answer}))
    words += [f"evaluation.data=[{{path: {folder}/short/test.jsonl}}, {{path: {folder}/long/test.jsonl}}]"]
    words += ["run.num_steps=2", "rollout.prompts_per_step=2", "rollout.completions_per_prompt=5", "guard.detectors=[]"]
    words += ["rollout.max_completion_tokens=32", "rollout.num_samplers=1", "learner.num_ranks=1", *overrides]
    node, requests = node_of(SMALL, "h100", 2), []
    node.on_event = lambda name, request=None, **_: requests.append(request)
    with node.running():
        train("srt", words, live=False)
    sent = [(one.key.role, one.sampling) for one in requests if one is not None]
    return {(role, how.num_completions, how.temperature, how.max_completion_tokens) for role, how in sent}


def test_greedy_run_samples_for_health_scores_each_set_and_trains_as_without_evaluation(tmp_path: Path) -> None:
    greedy = ["evaluation.temperature=0", "evaluation.max_completion_tokens=64", "report.audit=true"]
    assert run(tmp_path / "a", *greedy) == {(Role.TRAIN, 5, 1, 32), (Role.EVAL, 1, 0, 64), (Role.HEALTH, 8, 1, 64)}
    rows = list(filter(is_evaluation, read_rows(tmp_path / "a/run/metrics.jsonl")))
    assert [row["eval/health_completions"] for row in rows] == [8, 8]
    for row in rows:
        assert row["eval/greedy_accuracy"] == row["eval/average_accuracy"]
        assert row["eval/by_source/long_test/average_accuracy"] == 0
        assert row["eval/by_source/short_test/average_accuracy"] == 2 * row["eval/average_accuracy"]
    run(tmp_path / "b", "evaluation.data=[]", "checkpoint.keep_best=0", "guard.on_alarm=[]")
    assert read_ledger(tmp_path / "a/run") == read_ledger(tmp_path / "b/run") != []


def test_greedy_pass_is_scored_and_changes_nothing_else(tmp_path: Path) -> None:
    sampled = ["evaluation.temperature=1", "evaluation.completions_per_prompt=4", "evaluation.every_steps=1"]
    sampled += ["guard.on_alarm=[]", "report.audit=true"]
    requests = run(tmp_path / "a", *sampled)
    assert requests - run(tmp_path / "b", *sampled, "evaluation.greedy=never") == {(Role.GREEDY, 1, 0, 32)}
    assert read_ledger(tmp_path / "a/run") == read_ledger(tmp_path / "b/run") != []
    rows, without = (list(filter(is_evaluation, read_rows(tmp_path / name / "run/metrics.jsonl"))) for name in "ab")
    assert [row.get("eval/by_source/long_test/greedy_accuracy") for row in rows] == [0, None, 0]
    for row, other in zip(rows, without, strict=True):
        assert all(row[name] == value for name, value in other.items() if name.startswith("eval/"))


def test_run_that_began_without_greedy_passes_resumes_and_reports_no_baseline(tmp_path: Path) -> None:
    run(tmp_path, "evaluation.temperature=1", "evaluation.greedy=never", "guard.on_alarm=[]", "report.audit=true")
    make_earlier(tmp_path / "run")
    config = tmp_path / "run/config.yaml"
    assert "  greedy: never\n" in config.read_text()
    config.write_text(config.read_text().replace("  greedy: never\n", ""))  # Earlier releases had no such setting.
    with node_of(SMALL, "h100", 2).running():
        result = train(overrides=["run.num_steps=3"], resume=tmp_path / "run", live=False)
    assert {"greedy_before", "greedy_after", "answered_before"} - result.figures().keys() == {"greedy_before"}
    assert "The run has no greedy accuracy for the base model." in result.report.read_text()
