"""Behaviour of `quorum train` inside a job that `ray job submit` started."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from typer.testing import CliRunner

from quorum.cli.main import app
from quorum.cli.train import _job_overrides
from quorum.configs.load import load_config
from quorum.errors import ConfigError
from quorum.orchestration.records.run_dir import RunDir
from quorum.utils.ray_job import JOB_CONFIG, is_ray_job, without_job_config
from tests.support.resolving import config_of_run
from tests.support.settings_logs import create_run


@pytest.fixture
def upload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give this process a job's environment, with Ray's copy of the upload as its current directory."""
    folder = tmp_path / "session" / "runtime_resources" / "working_dir_files" / "_ray_pkg_0"
    folder.mkdir(parents=True)
    monkeypatch.chdir(folder)
    monkeypatch.setenv(JOB_CONFIG, "{}")
    return folder


def test_job_variable_is_the_one_that_ray_sets() -> None:
    from ray._private.runtime_env.constants import RAY_JOB_CONFIG_JSON_ENV_VAR

    assert JOB_CONFIG == RAY_JOB_CONFIG_JSON_ENV_VAR


def test_job_uses_its_cluster_unless_the_address_is_set(upload: Path, tmp_path: Path) -> None:
    words = [f"run.dir={tmp_path / 'run'}"]
    assert config_of_run("demo", words, None)[0].cluster.address == "auto"
    assert config_of_run("demo", [*words, "cluster.address=head:6379"], None)[0].cluster.address == "head:6379"
    assert config_of_run("demo", [words[0], "cluster.address=local"], None)[0].cluster.address == "local"
    with without_job_config():
        assert not is_ray_job()
        assert config_of_run("demo", words[:1], None)[0].cluster.address == "local"
    assert os.environ[JOB_CONFIG] == "{}"


@pytest.mark.parametrize(
    ("first", "address"), [([], "auto"), (["cluster.address=local"], "local"), (["cluster.address=h:1"], "h:1")]
)
@pytest.mark.parametrize("config", [None, "demo"])
def test_resumed_run_moves_to_the_job_cluster_unless_the_address_was_set(
    upload: Path, tmp_path: Path, config: str | None, first: list[str], address: str
) -> None:
    run = tmp_path / "run"
    words = [f"run.dir={run}", *first]
    create_run("demo", words)
    overrides = _job_overrides(str(run), has_config=config is not None)
    assert config_of_run(config, overrides, run)[0].cluster.address == address


@pytest.mark.parametrize("words", [["demo", "run.dir=runs/a"], ["demo"], ["--resume", "file:///nowhere/a"]])
def test_run_directory_inside_the_upload_is_refused(upload: Path, words: list[str]) -> None:
    done = CliRunner().invoke(app, ["train", *words, "--dry-run"])
    assert done.exit_code == 2 and "Ray's temporary copy" in done.output and "run.dir=/shared/" in done.output
    assert not list(upload.iterdir())


def test_uploaded_run_is_not_resumed_in_place(upload: Path) -> None:
    RunDir.create(load_config("demo", ["run.dir=old"]), "hash").close()
    with pytest.raises(ConfigError, match="Ray's temporary copy"):
        _job_overrides("old", has_config=False)
