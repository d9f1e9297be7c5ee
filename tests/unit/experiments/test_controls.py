"""Tests for the configurations that `quorum controls` trains, and for its verdict."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from quorum.analysis.evaluation import Evaluation
from quorum.cli.experiment import controls
from quorum.configs.identity import result_differences
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.errors import ConfigError, DataError
from quorum.experiments.controls import (
    CONTROLS,
    ControlsResult,
    compare,
    controls_experiment,
    required_references,
)
from quorum.experiments.runner import ArmRun, arm_runs
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.records.jsonl import append_rows
from quorum.types import Role
from tests.support.run_builder import close_step, make_run

FUNCTION = "quorum.data.prepare.tasks:is_grounded"
ROLLBACK = ["guard.on_alarm=[rollback, switch_vote]", "guard.on_warning=[lower_lr]"]


def configs_of(*overrides: str) -> dict[str, RunConfig]:
    experiment = controls_experiment("demo", overrides, load_run_config("demo", overrides), seeds=1)
    return {run.arm: run.config for run in arm_runs("x", experiment)}


@pytest.mark.parametrize(
    "overrides",
    [
        [f"voting.rewards=[vote, self_certainty, '{FUNCTION}']", f"voting.verifier={FUNCTION}"],
        ["voting.labels=anchored", "voting.rule={name: soft, options: {weight: mean_logprob}}"],
        ["voting.labels={name: table, options: {path: labels.parquet, missing: drop}}"],
        ["voting.gate.min_agreement=0.5", "voting.batch={no_signal: drop, max_rounds: 3}", "voting.elect.tie=first"],
        ["voting.batch.keep_fraction=0.5", "voting.prompts={table: t.parquet, flips: {}}"],
        ["voting.train={choose: stratified, entropy_iqr: 0.75}", "voting.rule=consensus"],
        ["rollout.adaptive={}"],
        ROLLBACK,
    ],
    ids=lambda overrides: overrides[0].partition("=")[0],
)
def test_controls_are_the_same_whatever_the_vote_is_combined_with(overrides: list[str]) -> None:
    shared = ["checkpoint.keep_best=1", "evaluation.every_steps=4"]
    plain, found = configs_of(*shared), configs_of(*shared, *overrides)
    assert result_differences(found["vote"], load_run_config("demo", [*shared, *overrides])) == []
    for arm, rule in CONTROLS.items():
        assert found[arm] == plain[arm] and found[arm].voting.rule.name == rule


def test_all_arms_keep_the_evaluation_the_seed_and_the_training_budget() -> None:
    overrides = ["evaluation.completions_per_prompt=3", "evaluation.temperature=0.6", "evaluation.top_p=0.9"]
    overrides += ["evaluation.data.0.size=7", "run.seed=5", "voting.train.num_completions=4", "run.copy_to=s3://b/p"]
    wanted = load_run_config("demo", overrides)
    for config in configs_of(*overrides).values():
        assert (config.evaluation, config.learner, config.rollout) == (
            wanted.evaluation,
            wanted.learner,
            wanted.rollout,
        )
        assert (config.run.seed, config.voting.train.num_completions, config.run.copy_to) == (5, 4, "")


@pytest.mark.parametrize("override", ["run.mode=rollout_only", "evaluation.greedy=never", "voting.rule=random"])
def test_configuration_that_cannot_be_compared_is_refused(override: str) -> None:
    with pytest.raises(ConfigError, match=override.partition("=")[0]):
        configs_of(override)


@pytest.mark.parametrize("data", ["[]", "[{path: test.jsonl}]"])
def test_missing_ground_truth_is_refused_before_training(tmp_path: Path, monkeypatch, data: str) -> None:
    monkeypatch.chdir(tmp_path)
    Path("test.jsonl").write_text('{"prompt": "1 + 1?"}\n')
    with pytest.raises(DataError, match="quorum review"):
        controls("demo", [f"evaluation.data={data}"])
    assert not Path("runs").exists()


def test_dry_run_lists_every_run(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    Path("test.jsonl").write_text('{"prompt": "1 + 1?", "answer": "2"}\n')
    controls("demo", ["evaluation.data=[{path: test.jsonl}]", "data.train=[{path: test.jsonl}]"], seeds=2, dry_run=True)
    output = capsys.readouterr().out
    assert output.count("runs/demo-controls/") == 6 and not Path("runs").exists()


def comparison(**correct: list[int]) -> ControlsResult:
    """Build the results on 100 prompts. Each keyword gives an arm's number of correct prompts for each seed."""

    def evaluation(count: int) -> Evaluation:
        found = Evaluation(0, sources={str(number): "set" for number in range(100)})
        found.values["greedy"] = {name: float(int(name) < count) for name in found.sources}
        return found

    return ControlsResult(
        {arm.replace("_", "-"): dict(enumerate(map(evaluation, one))) for arm, one in correct.items()}
    )


@pytest.mark.parametrize(
    ("vote", "format_only", "verdict", "said"),
    [
        ([88, 90], [70, 72], "helped", "Verdict: these models beat the base model's greedy decoding and both"),
        ([88, 90], [87, 89], "undecided", "did not clearly beat the format-only control."),
        ([35, 37], [70, 72], "harmed", "these models did worse than the base model"),
        ([35, 55], [70, 72], "undecided", "The intervals cover the prompts and the seeds."),
        ([60, 100], [50, 50], "undecided", "changed greedy accuracy by -7.0 to +33.0 points"),
    ],
)
def test_verdict_needs_a_clear_lead_over_every_baseline(vote, format_only, verdict, said) -> None:
    found = comparison(base=[67, 67], vote=vote, format_only=format_only, random=[50, 50])
    figures = json.loads(json.dumps(found.figures()))
    assert figures["verdict"] == verdict and said in found.text()
    assert figures["models"]["vote"]["greedy"] == [count / 100 for count in vote]
    assert figures["over_base"]["difference"][0] == pytest.approx(sum(vote) / 200 - 0.67)


def stored_runs(folder: Path, last: dict[str, str], **settings: object) -> tuple[RunConfig, list[ArmRun]]:
    """Write a run for each arm. Before training, it answers "1" to both prompts, and afterwards `last[arm]`."""
    runs = []
    for arm, answer in last.items():
        config = make_run(folder / arm, ["the red house", "1"], **settings)
        for step, given in ((0, "1"), (2 if arm == "vote" else 4, answer)):
            close_step(folder / arm, config, step, {0: [given], 1: [given]}, Role.GREEDY)
            close_step(folder / arm, config, step, {0: [given, None], 1: [given, None]}, Role.EVAL)
        runs.append(ArmRun(arm, 0, config))
    return runs[0].config, runs


@pytest.mark.parametrize(("num_seeds", "scope"), [(1, "models"), (2, "models"), (3, "method")])
def test_only_three_seeds_give_a_verdict_about_the_vote(num_seeds: int, scope: str) -> None:
    counts = {"base": 67, "vote": 90, "format_only": 70, "random": 50}
    found = comparison(**{arm: [count] * num_seeds for arm, count in counts.items()})
    assert found.figures()["scope"] == scope and ("the vote helped" in found.text()) == (scope == "method")


def test_first_and_last_evaluations_are_compared(tmp_path: Path) -> None:
    config, runs = stored_runs(tmp_path, {"vote": "2", "format-only": "1", "random": "3"})
    found = compare(config, runs, required_references(config))
    assert found.figures()["models"]["base"] == {"greedy": [0.5], "sampled": [0.25], "answered": [0.5]}
    assert found.figures()["over_format_only"]["by_seed"] == [-0.5]
    assert "guard stopped vote seed 0" in found.text() and "Verdict: this model showed" in found.text()
    without_samples = {arm: {0: replace(seeds[0], is_greedy=True)} for arm, seeds in found.scores.items()}
    assert "sampled" not in replace(found, scores=without_samples).text()


def test_evaluation_of_rolled_back_weights_is_not_the_result(tmp_path: Path) -> None:
    config, runs = stored_runs(tmp_path, dict.fromkeys(("vote", "format-only", "random"), "1"))
    for role in (Role.GREEDY, Role.EVAL):
        close_step(config.run_path, config, 4, {0: ["2"], 1: ["2"]}, role)
    alarm = {"branch": 0, "step": 4, "kind": "alarm", "score": 1.0, "reason": "collapse", "rollback_to": 2}
    append_rows(config.run_path / "guard.jsonl", [alarm])
    assert compare(config, runs, required_references(config)).figures()["models"]["vote"]["greedy"] == [0.5]


def test_gain_from_labels_is_not_credited_to_the_vote_alone(tmp_path: Path) -> None:
    config, runs = stored_runs(tmp_path, dict.fromkeys(("vote", "format-only", "random"), "1"))
    references = required_references(config)
    assert "cannot separate" not in compare(config, runs, references).text()
    labeled = changed(config, {"voting.labels.name": "ground_truth"})
    assert "also sets voting.labels, which the controls do not use" in compare(labeled, runs, references).text()


def test_free_text_of_the_controls_is_scored_by_similarity_too(tmp_path: Path) -> None:
    answers = dict.fromkeys(("vote", "format-only", "random"), "the red houses")
    config, runs = stored_runs(tmp_path, answers, voting={"extractor": "text", "rule": "consensus"})
    figures = compare(config, runs, required_references(config)).figures()
    [ours], [theirs] = (figures["models"][arm]["greedy"] for arm in ("vote", "random"))
    assert figures["measure"] == "similarity" and 0.4 < ours == theirs < 0.5
