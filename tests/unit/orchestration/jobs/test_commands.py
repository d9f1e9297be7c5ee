"""Behaviour and output of the commands for submitted runs, against a fake job server."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from quorum.cli.main import app
from quorum.errors import ConfigError
from quorum.orchestration.jobs import following
from quorum.orchestration.jobs.client import Job, Jobs, Submission, run_directory
from tests.unit.orchestration.jobs.fake_ray import FakeRay

WANTED = Submission("a", "/shared/a", ("my.yaml",), retries=2, working_dir=None)
ADDRESS = "--address=http://h:8265"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change into an empty temporary directory."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


def quorum(*words: str) -> Result:
    return CliRunner().invoke(app, [*words, ADDRESS])


def uploaded_from(ray: FakeRay) -> Path:
    assert "working_dir" in ray.sent[-1]["runtime_env"]
    return Path(json.loads(ray.sent[-1]["metadata"]["quorum_uploaded_from"]))


def ended(ray: FakeRay, jobs: Jobs, working_dir: str | None) -> Job:
    job = jobs.submit(replace(WANTED, working_dir=working_dir))
    ray.end(job.id, "FAILED")
    return job


def test_resume_uploads_nothing_if_the_first_submission_did_not(ray: FakeRay, jobs: Jobs, folder: Path) -> None:
    ended(ray, jobs, None)
    (folder / "my.yaml").write_text("")
    done = quorum("resume", "a", "--no-wait")
    assert done.exit_code == 0 and "Uploading nothing" in done.output, done.output
    assert "working_dir" not in ray.sent[1]["runtime_env"] and "--again" in ray.sent[1]["entrypoint"]


def test_resume_uploads_the_current_directory_only_if_it_has_the_config(ray: FakeRay, jobs: Jobs, folder: Path) -> None:
    ended(ray, jobs, "gcs://_ray_pkg_0.zip")
    asked = quorum("resume", "a", "--no-wait")
    assert asked.exit_code == 2 and "--working-dir DIRECTORY" in asked.output and len(ray.sent) == 1
    (folder / "my.yaml").write_text("")
    done = quorum("resume", "a", "--no-wait")
    assert done.exit_code == 0 and f"Uploading {folder}" in done.output.replace("\n", ""), done.output
    assert uploaded_from(ray) == Path.cwd()


def test_run_of_a_preset_resumes_from_the_directory_that_it_uploaded(ray, jobs, folder, monkeypatch):
    ray.end(jobs.submit(replace(WANTED, words=("demo",), working_dir=".")).id, "STOPPED")
    monkeypatch.chdir(folder.parent)
    refused = quorum("resume", "a", "--no-wait")
    assert refused.exit_code == 2 and f"an upload of {folder}" in refused.output
    monkeypatch.chdir(folder)
    assert quorum("resume", "a", "--no-wait").exit_code == 0 and uploaded_from(ray) == Path.cwd()


def test_job_of_a_removed_preset_resumes_without_it(ray, jobs):
    ray.end(jobs.submit(replace(WANTED, words=("stable", "run.dir=/shared/a"))).id, "STOPPED")
    assert quorum("resume", "a", "--no-wait").exit_code == 0
    assert {job.words for job in jobs.all() if job.is_live} == {("run.dir=/shared/a",)}


def test_scaling_a_submitted_run_names_the_run(ray: FakeRay, jobs: Jobs) -> None:
    jobs.submit(WANTED)
    ray.ends = [("SUCCEEDED", None, 0), ("FAILED", None, 4)]
    done = quorum("scale", "a", "-n", "3")
    assert done.exit_code == 0 and "Run " not in done.output and "log of quorum-a-1-scale" in done.output
    failed = quorum("scale", "a", "-n", "3")
    assert failed.exit_code == 4
    assert "Run a: the request for 3 samplers ended with exit code 4" in failed.output


def test_ctrl_c_during_scaling_reports_that_the_request_remains(
    ray: FakeRay, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(jobs: Jobs, job: Job, write: object, **_: object) -> Job:
        raise KeyboardInterrupt

    jobs.submit(WANTED)
    monkeypatch.setattr(following, "follow", interrupted)
    done = quorum("scale", "a", "-n", "3")
    assert done.exit_code == 130
    assert (
        "Run a: the request for 3 samplers remains in effect" in done.output and "quorum logs a --follow" in done.output
    )
    assert "quorum stop" not in done.output


def test_resume_refuses_invalid_overrides_before_uploading(ray: FakeRay, jobs: Jobs) -> None:
    ended(ray, jobs, None)
    wrong = quorum("resume", "a", "run.nosuch=1", "learner.num_ranks=many", "--no-wait")
    assert wrong.exit_code == 2 and "run.nosuch: unknown key" in wrong.output and "learner.num_ranks" in wrong.output
    assert "Uploading" not in wrong.output and len(ray.sent) == 1
    right = quorum(
        "resume", "a", "rollout.num_samplers=3", "data.train.7.path=x", "timeouts.save_seconds=9", "--no-wait"
    )
    assert right.exit_code == 0, right.output
    assert ray.sent[1]["runtime_env"]["env_vars"]["RAY_JOB_STOP_WAIT_TIME_S"] == str(1800 + 9 + 30 + 60)


def test_resume_refuses_a_live_run_before_uploading(ray: FakeRay, jobs: Jobs) -> None:
    jobs.submit(WANTED)
    live = quorum("resume", "a", "--no-wait")
    assert live.exit_code == 2 and "Uploading" not in live.output and "Run 'a' is running" in live.output


@pytest.mark.parametrize(("state", "words"), [("SUCCEEDED", "has succeeded"), ("STOPPED", "was stopped")])
def test_ended_run_is_neither_scaled_nor_stopped(ray: FakeRay, jobs: Jobs, state: str, words: str) -> None:
    ray.end(jobs.submit(WANTED).id, state)
    scaled = quorum("scale", "a", "-n", "3")
    assert scaled.exit_code == 2 and f"Run a {words}" in scaled.output and len(ray.sent) == 1, scaled.output
    stopped = quorum("stop", "a")
    assert stopped.exit_code == 0 and f"Nothing to stop: run a {words}" in stopped.output


@pytest.mark.parametrize(
    ("name", "advice"), [("new", ""), ("trained", "--step 40`."), ("not mounted", "checkpoint.export=last`.")]
)
def test_stop_offers_an_export_of_the_last_checkpoint(ray, jobs, folder, name, advice):
    jobs.submit(replace(WANTED, run=str(folder / name)))
    ray.stop_job = lambda job_id: ray.end(job_id, "STOPPED")
    for path in ("new", "trained/checkpoints/step-000020", "trained/checkpoints/step-000040"):
        (folder / path).mkdir(parents=True)
    (folder / "trained/checkpoints/latest").write_text("step-000040")
    stopped = quorum("stop", "a")
    assert stopped.exit_code == 0 and stopped.output.partition(" OUT ")[2].strip() == advice


def test_status_shows_steps_only_for_the_last_submission(ray: FakeRay, jobs: Jobs, folder: Path) -> None:
    wanted = replace(WANTED, run=str(folder))
    ray.end(jobs.submit(wanted).id, "FAILED")
    jobs.submit(wanted)
    (folder / "metrics.jsonl").write_text('{"step": 6, "branch": 0, "incarnation": 0, "time/step_seconds": 1.0}\n')
    lines = [line.split() for line in quorum("status", "a").output.splitlines() if line.startswith("a ")]
    assert [line[-2] for line in lines] == ["-", "7"]


def test_logs_omit_ray_header_lines(ray: FakeRay, jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs.submit(WANTED)
    head = "2026-01-01 00:00:00,1\tINFO job_manager.py:587 -- "
    text = f"{head}Runtime env is setting up.\nRunning entrypoint for job a: python\nrollout step 1\n"
    monkeypatch.setattr(ray, "get_job_logs", lambda job_id: text)
    assert quorum("logs", "a").output == "rollout step 1\n"


def test_a_directory_is_found_by_the_name_of_a_submitted_run(
    ray: FakeRay, jobs: Jobs, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs.submit(replace(WANTED, run=str(folder / "a")))
    (folder / "a").mkdir()
    (folder / "a" / "run.json").write_text("{}")
    monkeypatch.setenv("RAY_ADDRESS", "http://h:8265")
    assert run_directory("a") == folder / "a"
    with pytest.raises(ConfigError, match="no run directory with that name either"):
        run_directory("b")


CHECKPOINT = "/shared/a/checkpoints/step-000004"


def test_fork_is_submitted_and_resumed_with_the_files_of_its_parent(ray: FakeRay, jobs: Jobs, folder: Path) -> None:
    for name in ("old.jsonl", "new.jsonl"):
        (folder / name).write_text("{}")
    jobs.submit(replace(WANTED, working_dir=".", named_paths=("old.jsonl",)))
    done = quorum("submit", "--fork", CHECKPOINT, "run.dir=/shared/b", "--data", "new.jsonl", "--no-wait")
    assert done.exit_code == 0, done.output
    ray.end("quorum-b-1", "FAILED")
    assert quorum("resume", "b", "--no-wait").exit_code == 0
    for sent in ray.sent[1:]:
        assert f"--fork {CHECKPOINT} -- run.dir=/shared/b" in sent["entrypoint"]
        assert json.loads(sent["metadata"]["quorum_named_paths"]) == ["new.jsonl", "old.jsonl"]
        assert sent["runtime_env"]["env_vars"]["QUORUM_TRUSTED"] != "all"


@pytest.mark.parametrize(
    ("words", "message"),
    [([CHECKPOINT], "needs its own directory"), (["/shared/a", "run.dir=/shared/b"], "path of a checkpoint")],
)
def test_incomplete_fork_is_refused(ray: FakeRay, words: list[str], message: str) -> None:
    refused = quorum("submit", "--fork", *words)
    assert refused.exit_code == 2 and message in refused.output and not ray.sent
