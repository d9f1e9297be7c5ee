"""What `quorum submit` sends with --env and --runtime-env, and its check for files that the upload leaves out."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from quorum.cli.main import app
from quorum.orchestration.jobs.client import Jobs
from quorum.orchestration.jobs.following import run_command_as_job
from tests.unit.orchestration.jobs.fake_ray import FakeRay

CONFIG = "model: {path: org/model}\ndata: {train: [{path: prompts.jsonl}]}\nrun: {dir: /shared/a}\n"


@pytest.fixture(autouse=True)
def work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create a working directory with a configuration and its prompts, and change into it."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    write({"my.yaml": CONFIG, "prompts.jsonl": "{}"})
    return tmp_path / "work"


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def quorum(*words: str) -> Result:
    return CliRunner().invoke(app, [*words, "--no-wait", "--address=http://h:8265"])


def test_variables_and_packages_reach_the_job_and_later_submissions(ray: FakeRay) -> None:
    write({"big/a": "", "env.yaml": "working_dir: ./\npip: [emoji]\nexcludes: [big/]\nenv_vars: {A: file, B: file}\n"})
    done = quorum("submit", "my.yaml", "--runtime-env=env.yaml", "--env", "B=x=y", "--env", "NCCL_DEBUG=INFO")
    assert done.exit_code == 0, done.output
    first = ray.sent[0]["runtime_env"]
    assert first["pip"] == ["emoji"] and ray.packed[0] == {"my.yaml", "prompts.jsonl"}
    assert first["env_vars"].items() >= {"A": "file", "B": "x=y", "NCCL_DEBUG": "INFO"}.items()
    assert "RAY_JOB_STOP_WAIT_TIME_S" in first["env_vars"]
    ray.end("quorum-a-1", "FAILED")
    assert quorum("resume", "a", "--env", "A=new").exit_code == 0
    assert ray.sent[1]["runtime_env"] == first | {"env_vars": first["env_vars"] | {"A": "new"}}
    ray.ends = [("SUCCEEDED", None, 0)]
    assert quorum("scale", "a", "-n", "2").exit_code == 0
    assert ray.sent[2]["runtime_env"]["pip"] == ["emoji"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--env", "NCCL_DEBUG"], "NAME=VALUE"),
        (["--env", "1A=b"], "NAME=VALUE"),
        (["--runtime-env", "missing.yaml"], "missing.yaml cannot be read"),
        (["--runtime-env", "{a: ["], "not valid YAML"),
        (["--runtime-env", '{"env_var": {}}'], "Did you mean env_vars?"),
        (["--runtime-env", '{"env_vars": {"A": 1}}'], "Quote numbers"),
        (["--runtime-env", '{"pip": 3}'], "Ray rejects"),
        (["--runtime-env", '{"working_dir": "."}', "--working-dir", "none"], "Remove one"),
        (["--env", "WANDB_API_KEY=0123456789abcdef0123"], "WANDB_API_KEY holds a secret"),
    ],
)
def test_invalid_environment_is_refused_before_submitting(ray: FakeRay, words: list[str], message: str) -> None:
    done = quorum("submit", "my.yaml", *words)
    assert done.exit_code == 2 and message in done.output and not ray.sent, done.output
    assert "0123456789abcdef" not in done.output


@pytest.mark.parametrize(
    ("files", "words", "message"),
    [
        ({".gitignore": "*.jsonl"}, [], "data.train.0.path needs prompts.jsonl"),
        ({".rayignore": "my.yaml"}, [], "needs my.yaml"),
        ({}, ["--runtime-env", '{"excludes": ["*.jsonl"]}'], "needs prompts.jsonl"),
        ({"d/a.csv": "", "d/b.csv": "", ".gitignore": "b.csv"}, ["data.train.0.path=d/*.csv"], "needs d/b.csv,"),
        ({"runs/b/model/config.json": ""}, ["model.path=runs/b/model"], "model.path needs runs/b/model/config.json"),
        ({"runs/b/run.json": ""}, ["run.mode=train_only", "data.groups=b"], "data.groups needs runs/b/run.json"),
        ({"t.jinja": "", ".gitignore": "*.jinja"}, ["data.chat_template=t.jinja"], "needs t.jinja"),
        ({"my.yaml": "extends: base.yaml", "base.yaml": CONFIG, ".gitignore": "base.yaml"}, [], "needs base.yaml"),
        ({"ignored_plugin.py": "", ".gitignore": "*.py"}, ["run.plugins=[ignored_plugin]"], "needs ignored_plugin.py"),
        ({"../p.jsonl": ""}, ["data.train.0.path=../p.jsonl"], "outside the uploaded directory"),
    ],
)
def test_needed_file_left_out_of_the_upload_is_reported(
    ray: FakeRay, monkeypatch: pytest.MonkeyPatch, work: Path, files: dict[str, str], words: list[str], message: str
) -> None:
    write(files)
    monkeypatch.syspath_prepend(work)
    done = quorum("submit", "my.yaml", *words)
    assert done.exit_code == 2 and message in done.output and not ray.sent, done.output


def test_unneeded_files_and_absolute_paths_may_be_left_out(ray: FakeRay, work: Path) -> None:
    write({"m/config.json": "", "m/train.log": "", "m/.cache/a.json": "", "runs/p.jsonl": "", "base/a.json": ""})
    write({".gitignore": "*.log\n.cache\nbase/"})
    done = quorum("submit", "my.yaml", "model.path=m", f"data.train.0.path={work}/runs/p.jsonl")
    assert done.exit_code == 0, done.output


def test_any_command_runs_as_a_job_that_status_does_not_list(ray: FakeRay, jobs: Jobs, work: Path) -> None:
    ray.ends, log = [("FAILED", None, 3)], []
    job = run_command_as_job(jobs, ["bench", "run", "a b.yaml"], log.append, label="bench", working_dir=work)
    assert ray.sent[0]["entrypoint"] == "python -m quorum bench run 'a b.yaml'"
    assert job.exit_code == 3 and "".join(log) == f"log of {job.id}\n" and not jobs.all()


def test_ctrl_c_stops_a_command_job(ray: FakeRay, jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(text: str) -> None:
        raise KeyboardInterrupt

    stopped: list[str] = []
    monkeypatch.setattr(ray, "stop_job", stopped.append, raising=False)
    with pytest.raises(KeyboardInterrupt):
        run_command_as_job(jobs, ["doctor"], interrupt, label="doctor", working_dir=None)
    assert stopped == list(ray.jobs)


@pytest.mark.parametrize(
    ("field", "file", "text"),
    [("pip", "requirements.txt", "--extra-index-url {}"), ("conda", "conda.yaml", "channels: ['{}']")],
)
def test_password_in_a_file_that_ray_inlines_is_refused(ray: FakeRay, field: str, file: str, text: str) -> None:
    leaking = {file: text.format("https://user:hunter2@index.invalid/simple")}
    write({"env.yaml": f"{field}: {file}", **leaking})
    done = quorum("submit", "my.yaml", "--runtime-env=env.yaml")
    assert done.exit_code == 2 and "a URL with a password" in done.output and not ray.sent, done.output
    assert "hunter2" not in done.output

    write({file: text.format("https://user:${INDEX_TOKEN}@index.invalid/simple")})
    assert quorum("submit", "my.yaml", "--runtime-env=env.yaml").exit_code == 0
    ray.end("quorum-a-1", "FAILED")
    write(leaking)
    done = quorum("resume", "a")
    assert done.exit_code == 2 and "a URL with a password" in done.output and len(ray.sent) == 1, done.output


def bench(ray: FakeRay, *words: str) -> Result:
    """Submit a benchmark whose job fails with exit code 3."""
    ray.ends = [("FAILED", None, 3)]
    return CliRunner().invoke(app, ["bench", "run", *words, "--chart=none", "--address=http://h:8265"])


@pytest.mark.parametrize(("address", "is_replaced"), [("local", True), ("head:6379", False)])
def test_benchmark_job_uses_its_cluster_unless_another_is_named(ray: FakeRay, address: str, is_replaced: bool) -> None:
    write({"my.yaml": f"{CONFIG}cluster: {{address: '{address}'}}"})
    assert bench(ray, "my.yaml").exit_code == 3
    assert ("cluster.address=auto" in ray.sent[0]["entrypoint"]) == is_replaced


def test_benchmark_job_follows_working_dir_and_excludes_of_the_runtime_env(ray: FakeRay) -> None:
    write({"sub/my.yaml": CONFIG, "sub/prompts.jsonl": "{}"})
    done = bench(ray, "my.yaml", "--runtime-env", '{"excludes": ["*.jsonl"]}')
    assert done.exit_code == 2 and "needs prompts.jsonl" in done.output and not ray.sent, done.output
    assert bench(ray, "sub/my.yaml", "--runtime-env", '{"working_dir": "sub"}').exit_code == 3
    assert (
        "my.yaml" in ray.packed[0]
        and "sub/my.yaml" not in ray.packed[0]
        and " run my.yaml " in ray.sent[0]["entrypoint"]
    )


def test_tuning_job_gets_its_budget(ray: FakeRay) -> None:
    assert bench(ray, "my.yaml", "--tune", "--budget=2.5").exit_code == 3
    assert ray.sent[0]["entrypoint"].endswith("--tune --budget 2.5")
