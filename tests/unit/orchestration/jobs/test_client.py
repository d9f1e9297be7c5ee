"""The job client: run names, submissions, uploads and server failures."""

from __future__ import annotations

import os
import threading
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from quorum.errors import ConfigError, DataError, ResourceError
from quorum.orchestration.jobs import client, following, submissions
from quorum.orchestration.jobs.client import Jobs, Submission
from quorum.orchestration.jobs.submissions import check_name, name_of_dir
from quorum.orchestration.jobs.upload import select_upload
from quorum.orchestration.jobs.upload_checks import check_upload
from tests.unit.orchestration.jobs.fake_ray import FakeRay

WANTED = Submission("a", "/shared/a", ("my.yaml", "x.y=[1, 2]"), retries=2, working_dir=None)


@pytest.mark.parametrize("other", [WANTED, replace(WANTED, name="b"), replace(WANTED, run="/shared/b")])
def test_name_or_directory_of_a_live_run_is_refused(ray: FakeRay, jobs: Jobs, other: Submission) -> None:
    jobs.submit(WANTED)
    with pytest.raises(ConfigError, match="quorum logs a --follow"):
        jobs.submit(other)
    assert len(ray.sent) == 1


def test_unknown_name_and_missing_address_errors_give_a_fix(jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="nothing was submitted"):
        jobs.submissions_named("a")
    jobs.submit(WANTED)
    with pytest.raises(ConfigError, match="Did you mean a"):
        jobs.submissions_named("aa")
    for name in client.ADDRESS_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(ConfigError, match="set RAY_ADDRESS"):
        Jobs()


def test_explicit_address_overrides_ray_environment_variables(ray: FakeRay, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_ADDRESS", "http://other:8265")
    seen: list[tuple[str, str | None]] = []

    def connect(address: str) -> FakeRay:
        seen.append((address, client.os.environ.get("RAY_ADDRESS")))
        return ray

    monkeypatch.setattr(client, "_client", connect)
    assert Jobs("h:8265").address == "http://h:8265" and Jobs().address == "http://other:8265"
    assert seen == [("http://h:8265", None), ("http://other:8265", "http://other:8265")]
    assert client.os.environ["RAY_ADDRESS"] == "http://other:8265"


SERVER_ERROR = "Request failed with status code 503: Internal error."


def test_server_errors_are_retryable_and_refusals_are_not(ray: FakeRay, jobs: Jobs) -> None:
    refusal = RuntimeError("Request failed with status code 404: Job status code 500 does not exist.")
    errors = (
        (RuntimeError(SERVER_ERROR), ResourceError, "Try again"),
        (RuntimeError("Request failed with status code 500: No available agent"), ResourceError, "agent-listen-port"),
        (refusal, DataError, "refused"),
        (ConnectionError("reset"), ResourceError, "Cannot reach"),
    )
    for error, kind, message in errors:
        ray.failures = [("get_job_info", error)]
        with pytest.raises(kind, match=message):
            jobs.job("quorum-a-1")


def test_following_and_resubmitting_survive_server_errors(ray: FakeRay, jobs: Jobs) -> None:
    ray.ends = [("FAILED", None, 137), ("SUCCEEDED", None, 0)]
    first = jobs.submit(WANTED)
    ray.failures = [("get_job_info", RuntimeError(SERVER_ERROR)), ("submit_job", RuntimeError(SERVER_ERROR))]
    assert following.follow(jobs, first, str, resubmit=WANTED).id == "quorum-a-2"
    assert not ray.failures


def test_submission_with_a_lost_response_is_not_duplicated(ray: FakeRay, jobs: Jobs) -> None:
    ray.ends = [("FAILED", None, 137), ("RUNNING", None, None)]
    first = jobs.submit(WANTED)
    ray.failures = [("answer", ConnectionError("reset"))]

    def write(text: str) -> None:
        if "submitted again as quorum-a-2" in text:
            ray.jobs["quorum-a-2"].driver_exit_code = 0
            ray.end("quorum-a-2", "SUCCEEDED")

    assert following.follow(jobs, first, write, resubmit=WANTED).exit_code == 0
    assert len(ray.sent) == 2


def test_resubmission_gives_up_when_the_cluster_stays_unreachable(
    ray: FakeRay, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    ray.ends = [("FAILED", None, 137)]
    first = jobs.submit(WANTED)
    monkeypatch.setattr(following, "SILENT_SECONDS", 0.0)
    ray.failures = [("submit_job", ConnectionError("refused"))] * 2
    with pytest.raises(ResourceError, match="quorum resume a"):
        following.follow(jobs, first, str, resubmit=WANTED)


def test_lost_job_is_resubmitted_up_to_the_retry_limit(ray: FakeRay, jobs: Jobs) -> None:
    ray.ends = [("FAILED", "JOB_SUPERVISOR_ACTOR_DIED", None), ("FAILED", None, 137), ("SUCCEEDED", None, 0)]
    written: list[str] = []
    ended = following.follow(jobs, jobs.submit(WANTED), written.append, resubmit=WANTED)
    assert (ended.id, ended.exit_code) == ("quorum-a-3", 0)
    assert "--again" not in ray.sent[0]["entrypoint"] and "--again" in ray.sent[2]["entrypoint"]
    assert "quorum-a-1 was lost (JOB_SUPERVISOR_ACTOR_DIED)" in "".join(written)
    ray.ends = [("FAILED", None, -9)] * 3
    assert following.follow(jobs, jobs.submit(WANTED), written.append, resubmit=WANTED).exit_code == 5
    assert len(ray.sent) == 6


def submission(config: str = "srt", *overrides: str, working_dir: Path | None = None, **options: Any) -> Submission:
    settings = {"name": None, "retries": 1, "driver_cpus": 0.0, "working_dir": working_dir} | options
    return submissions.submission_from_config(config, ["run.dir=/shared/Run A", *overrides], **settings)


@pytest.mark.parametrize(
    ("node", "code", "is_repeated"),
    [("", None, True), ("a", 4, True), ("a", 3, True), ("a", 5, False), ("a", 2, False)],
)
def test_overrides_that_the_driver_never_stored_are_sent_again(
    ray: FakeRay, jobs: Jobs, node: str, code: int | None, is_repeated: bool
) -> None:
    job = replace(jobs.submit(submission("srt", "learner.learning_rate=2", resume=True)), node=node, code=code)
    assert job.changes == ("learner.learning_rate=2", "cluster.address=auto")
    found = submissions.submission_from_job(job, ["report.trace=3"], retries=1, working_dir=None, driver_cpus=0)
    assert found.overrides == (*(job.changes if is_repeated else ()), "report.trace=3")
    ray.end(job.id, "FAILED")
    assert jobs.submit(found).changes == found.overrides


@pytest.mark.parametrize(
    ("run_dir", "word"), [("s3://bucket/run", "object stores"), ("runs/a", "mounted on all nodes")]
)
def test_run_directory_that_nodes_cannot_share_is_refused(run_dir: str, word: str) -> None:
    with pytest.raises(ConfigError, match=word):
        submission("srt", f"run.dir={run_dir}")


def test_configuration_outside_the_upload_is_refused(tmp_path: Path) -> None:
    inside, outside = tmp_path / "work", tmp_path / "my.yaml"
    inside.mkdir()
    outside.write_text("model: {path: o/m}\ndata: {train: [{path: p.jsonl}]}\nrun: {dir: /shared/x}\n")
    with pytest.raises(ConfigError, match="--working-dir"):
        submission(str(outside), working_dir=inside)
    assert submission(str(outside), working_dir=tmp_path).words[0] == "my.yaml"
    assert submission(str(outside)).words[0] == str(outside)


def test_a_secret_in_an_override_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "0123456789-secret")
    with pytest.raises(ConfigError, match=r"\$HF_TOKEN") as caught:
        submission("srt", "model.path=/models/0123456789-secret")
    assert "0123456789" not in str(caught.value)


@pytest.mark.parametrize(("run_dir", "name"), [("/nfs/runs/My Run", "my-run"), ("/runs/a.b_c/", "a.b_c")])
def test_a_run_is_named_after_its_directory(run_dir: str, name: str) -> None:
    assert check_name(name_of_dir(run_dir)) == name


@pytest.mark.parametrize("name", ["", "A", "a/b", "-a", "a-", "x" * 64, "a b", "a;b"])
def test_name_unsafe_for_ids_and_urls_is_refused(name: str) -> None:
    with pytest.raises(ConfigError, match="--name NAME"):
        check_name(name)


MIB = 1 << 20


def write(folder: Path, sizes: dict[str, int]) -> Path:
    """Create sparse files with the given sizes."""
    for name, size in sizes.items():
        file = folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("wb") as opened:
            opened.truncate(size)
    return folder


def test_oversized_upload_error_lists_the_largest_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ray._private.ray_constants.DASHBOARD_CLIENT_MAX_SIZE", 100)
    work = write(tmp_path, {"models/a.safetensors": 70, "models/b.safetensors": 21, "unused.bin": 1000})
    named = ["models", "data.parquet"]
    check_upload(select_upload(work, named=named))
    write(work, {"data.parquet": 10})
    with pytest.raises(ConfigError, match=r"data.parquet.*\.rayignore"):
        check_upload(select_upload(work, named=named))
    (work / ".rayignore").write_text("models/\n")
    check_upload(select_upload(work, named=named))


def test_proxy_size_limit_gives_the_same_advice(tmp_path: Path, ray: FakeRay, jobs: Jobs) -> None:
    ray.failures.append(("submit_job", RuntimeError("Request failed with status code 413: Request Entity Too Large.")))
    wanted = Submission("a", "/shared/a", ("my.yaml",), retries=2, working_dir=str(write(tmp_path, {"my.yaml": 10})))
    with pytest.raises(ConfigError, match=r"or a proxy in front of it.*\.rayignore"):
        jobs.submit(wanted)


@pytest.mark.parametrize(
    ("variable", "no_proxy", "is_used"),
    [
        ("http_proxy", "", True),
        ("ALL_PROXY", "", True),
        ("https_proxy", "", False),
        ("http_proxy", "127.0.0.1", False),
        ("http_proxy", "127.0.0.0/8", False),
    ],
)
def test_error_names_the_proxy_exactly_when_the_request_used_it(monkeypatch, variable, no_proxy, is_used):
    pytest.importorskip("ray")
    paths = []

    class Unavailable(BaseHTTPRequestHandler):
        def do_GET(self):
            paths.append(self.path)
            self.send_error(503)

    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("RAY_AUTH_TOKEN", "a token for this test")
    with HTTPServer(("127.0.0.1", 0), Unavailable) as server:  # It is both the proxy and the head node.
        threading.Thread(target=server.handle_request, daemon=True).start()
        monkeypatch.setenv(variable, f"http://me:hunter2@127.0.0.1:{server.server_port}")
        monkeypatch.setenv("no_proxy", no_proxy)
        with pytest.raises(ResourceError, match="503") as caught:
            Jobs(f"http://127.0.0.1:{server.server_port}")
    message = str(caught.value)
    assert paths[0].startswith("http://") == is_used
    assert (variable in message) == ("add 127.0.0.1 to the variable no_proxy" in message) == is_used
    assert "hunter2" not in message
