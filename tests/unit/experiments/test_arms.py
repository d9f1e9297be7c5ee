"""Tests for the order and status of an experiment's runs, and for running them as cluster jobs."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from quorum.configs.experiment import load_experiment
from quorum.errors import ConfigError, StoppedByGuard
from quorum.experiments.figures import FIGURES
from quorum.experiments.runner import ArmRun, arm_runs, run_all, run_on_cluster, submit
from quorum.orchestration.jobs import client
from quorum.orchestration.jobs.client import Jobs
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.resume.user_changes import find_changes
from tests.support.settings_logs import create_run
from tests.unit.orchestration.jobs.fake_ray import FakeRay

ONLINE, OFFLINE = ("srt", "gold", "random"), ("sft", "dpo", "scpo")
ARMS = (*ONLINE, *OFFLINE)


def runs_in(folder: Path, *overrides: str, seeds: int = 2) -> list[ArmRun]:
    name, experiment = load_experiment("srt-vs-gold", FIGURES, overrides=overrides, seeds=seeds)
    return arm_runs(name, experiment, folder)


def leave(run: ArmRun, state: str) -> None:
    """Create the run's directory as an exited driver would leave it, in the given state."""
    made = RunDir.create(run.config, "hash")
    made.set_state(state)
    made.close()


def test_runs_are_ordered_by_seed_then_by_arm(tmp_path: Path) -> None:
    found = [(run.arm, run.seed) for run in runs_in(tmp_path)]
    assert found == [(arm, seed) for seed in (0, 1) for arm in ARMS]
    assert runs_in(tmp_path)[len(ARMS)].path == tmp_path / "srt" / "seed-1"
    name, experiment = load_experiment("srt-vs-gold", FIGURES, seeds=2)
    later = arm_runs(name, experiment.model_copy(update={"first_seed": 10}), tmp_path)
    assert {(run.seed, run.config.run.seed, run.path.name) for run in later} == {(n, n, f"seed-{n}") for n in (10, 11)}


def test_run_status_moves_from_new_to_begun_to_done(tmp_path: Path) -> None:
    run = runs_in(tmp_path)[0]
    assert run.status() == "new"
    leave(run, "interrupted")
    assert run.status() == "begun"
    info = json.loads((run.path / "run.json").read_text())
    for state in ("done", "stopped"):  # "stopped" means that the guard ended the run.
        (run.path / "run.json").write_text(json.dumps(info | {"state": state}))
        assert run.status() == "done"


@pytest.mark.slow
@pytest.mark.parametrize("word", ["learner.warmup_steps=9", "run.num_steps=3", "data.train.0.size=100"])
def test_directory_with_a_different_configuration_is_rejected_naming_the_setting(tmp_path: Path, word: str) -> None:
    leave(runs_in(tmp_path)[0], "done")
    other = runs_in(tmp_path, word)
    with pytest.raises(ConfigError, match=word.partition("=")[0]):
        run_all(other, lambda text: None)


def first_of(folder: Path) -> tuple[ArmRun, list[ArmRun]]:
    """Return the first run, which has not started, and the other runs, which are marked as done."""
    first, *others = runs_in(folder, seeds=1)
    for run in others:
        leave(run, "done")
    return first, others


def test_locked_run_is_skipped_without_blocking_the_others(tmp_path: Path) -> None:
    first, others = first_of(tmp_path)
    made = RunDir.create(first.config, "hash")
    assert first.status() == "running"
    outcomes = run_all([first, *others], lambda text: None)
    assert "in use by another process" in str(outcomes[0].error)
    assert all(outcome.error is None for outcome in outcomes[1:])
    made.close()


def test_run_started_concurrently_by_another_process_is_reported_as_in_use(tmp_path: Path) -> None:
    first, _ = first_of(tmp_path)
    made: list[RunDir] = []
    begin = f"{first.name}: running {first.config.run.num_steps} steps"
    outcomes = run_all(
        [first], lambda text: made.append(RunDir.create(first.config, "hash")) if text.startswith(begin) else None
    )
    assert len(made) == 1 and "in use by another process" in str(outcomes[0].error)
    made[0].close()


def test_new_overrides_replace_those_of_the_job_that_started_a_run(tmp_path: Path, monkeypatch) -> None:
    submitted = runs_in(tmp_path, "cluster.address=auto", "cluster.cpus_per_rank=3", seeds=1)[0]
    create_run(submitted.config, [])
    resumed = []

    def train(config, resume):
        resumed.append(find_changes(resume, config, []).config.cluster)

    monkeypatch.setattr("quorum.experiments.runner.train", train)
    run_all(runs_in(tmp_path, "cluster.address=local", "cluster.cpus_per_rank=3", seeds=1)[:1], lambda text: None)
    assert [(cluster.address, cluster.cpus_per_rank) for cluster in resumed] == [("local", 3)]


def test_finished_runs_are_skipped(tmp_path: Path) -> None:
    found = runs_in(tmp_path, seeds=1)
    for run in found:
        leave(run, "done")
    said: list[str] = []
    outcomes = run_all(found, said.append)
    assert all(outcome.error is None for outcome in outcomes) and len(outcomes) == len(ARMS)
    assert said == [f"{run.name}: already done (run {i} of {len(ARMS)})" for i, run in enumerate(found, 1)]


@pytest.mark.parametrize(
    ("log", "cause"),
    [
        ("quorum: running for 00:10\nquorum: error: The run needs 3 CPUs.\n", "The run needs 3 CPUs"),
        ("quorum: error: 2 problems:\n  first\n  second\n", "2 problems:\n  first\n  second"),
        ("python: No module named quorum\n", "python: No module named quorum"),
    ],
)
def test_failed_job_reports_its_cause_before_the_next_job_starts(ray, jobs, tmp_path, monkeypatch, log, cause):
    name, experiment = load_experiment("srt-vs-gold", FIGURES, seeds=1)
    runs = arm_runs(name, experiment, tmp_path)[:2]
    ray.ends = [("FAILED", None, 4), ("SUCCEEDED", None, 0)]
    message = f"Job entrypoint command failed with exit code 4, last available logs:\nRunning entrypoint\n{log}"
    find_job = jobs.job
    monkeypatch.setattr(jobs, "job", lambda job_id: replace(find_job(job_id), message=message))
    said = []
    run_on_cluster(name, experiment, runs, jobs, said.append, at_once=1, working_dir=None)
    assert said[1].endswith(f"has failed with exit code 4: {cause}. See `quorum logs srt-vs-gold-srt-seed-0`.")


def test_each_run_becomes_a_job_and_a_failure_does_not_block_the_others(
    ray: FakeRay, jobs: Jobs, tmp_path: Path
) -> None:
    name, experiment = load_experiment("srt-vs-gold", FIGURES, seeds=1)
    runs = arm_runs(name, experiment, tmp_path)[:3]
    ray.ends = [("SUCCEEDED", None, 0), ("FAILED", None, 3), ("SUCCEEDED", None, 0)]
    said: list[str] = []
    outcomes = run_on_cluster(name, experiment, runs, jobs, said.append, at_once=2, working_dir=None)
    assert [outcome.error is None for outcome in outcomes] == [True, False, True]
    assert outcomes[1].error is not None and outcomes[1].error.exit_code == 3
    assert [sent["metadata"][client.NAME] for sent in ray.sent] == [
        f"srt-vs-gold-{arm}-seed-0" for arm in ("srt", "gold", "random")
    ]
    entry = ray.sent[1]["entrypoint"]
    assert f"--run {tmp_path}/gold/seed-0" in entry and "voting.labels=ground_truth" in entry and "--resume" in entry


def test_each_finished_job_is_reported_before_the_next_one_starts(ray, jobs, tmp_path):
    name, experiment = load_experiment("srt-vs-gold", FIGURES, seeds=1)
    runs = arm_runs(name, experiment, tmp_path)[:3]
    ray.ends = [("SUCCEEDED", None, 0), ("FAILED", None, 3), ("SUCCEEDED", None, 0)]
    submitted = []
    run_on_cluster(
        name, experiment, runs, jobs, str, at_once=1, working_dir=None, on_done=lambda: submitted.append(len(ray.sent))
    )
    assert submitted == [1, 3]


def test_connection_errors_are_retried_without_duplicate_submissions(ray: FakeRay, jobs: Jobs, tmp_path: Path) -> None:
    name, experiment = load_experiment("srt-vs-gold", FIGURES, seeds=1)
    runs = arm_runs(name, experiment, tmp_path)[:2]
    ray.failures = [(call, ConnectionError("no route")) for call in ("submit_job", "answer", "get_job_info")]

    def say(text: str) -> None:
        for job_id in ray.jobs:
            ray.end(job_id, "SUCCEEDED")

    outcomes = run_on_cluster(name, experiment, runs, jobs, say, at_once=1, working_dir=None)
    assert [outcome.error for outcome in outcomes] == [None, None]
    assert len(ray.sent) == 2 and not ray.failures


def test_job_uses_the_arm_preset_and_a_guard_stop_counts_as_success(ray: FakeRay, jobs: Jobs, tmp_path: Path) -> None:
    name, experiment = load_experiment("collapse", FIGURES, seeds=1)
    [run] = [run for run in arm_runs(name, experiment, tmp_path) if run.arm == "walk"]
    ray.ends = [("FAILED", None, StoppedByGuard.exit_code)]
    [outcome] = run_on_cluster(name, experiment, [run], jobs, lambda text: None, at_once=1, working_dir=None)
    assert outcome.error is None and "mini/walk" in ray.sent[0]["entrypoint"]


def test_active_job_is_awaited_and_not_resubmitted(ray: FakeRay, jobs: Jobs, tmp_path: Path) -> None:
    name, experiment = load_experiment("srt-vs-gold", FIGURES, seeds=1)
    runs = arm_runs(name, experiment, tmp_path)[:1]
    job = submit(name, experiment, runs[0], jobs, None, str)
    said: list[str] = []

    def say(text: str) -> None:
        said.append(text)
        ray.end(job.id, "SUCCEEDED")

    [outcome] = run_on_cluster(name, experiment, runs, jobs, say, at_once=1, working_dir=None)
    assert outcome.error is None and len(ray.sent) == 1 and said[0] == f"srt seed 0: already running as job {job.id}"
