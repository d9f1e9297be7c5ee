"""`submit`, `plan` and `bench run` read `--model` and `--data` as `train` does. No cluster is contacted."""

import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from quorum import load_config
from quorum.cli.main import run
from quorum.data.sources.rows import read_rows
from quorum.inputs.options import with_options
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.choosers.holdout import with_holdout
from tests.support.resolving import config_of_run

MODEL = str(Path(load_config("demo").model.path).absolute())
SUBMIT = ("submit", "--model", MODEL, "run.dir=/shared/a")


@pytest.fixture(autouse=True)
def submitted(tmp_path, monkeypatch):
    (tmp_path / "project/sub").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    for name in ("sub/p.csv", "../p.csv", "ignored.csv"):
        Path(name).write_text("prompt\n" + "".join(f"{i}+1=\n" for i in range(100)))
    Path(".gitignore").write_text("ignored.csv")
    monkeypatch.setattr("quorum.orchestration.jobs.client.Jobs", Mock())
    monkeypatch.setattr("quorum.cli.submit._submit", submit := Mock())
    return submit


def exit_code(*words):
    with pytest.raises(SystemExit) as end:
        run(list(words))
    return end.value.code


def split(overrides):
    config = with_holdout(load_config(None, overrides))
    return [[row.key for row in read_rows(one, None)] for one in (*config.data.train, *config.evaluation.data)]


def split_of_train():
    return split(with_options(None, [], model=MODEL, data="sub/p.csv"))


@pytest.mark.parametrize(
    ("data", "upload"),
    [("sub/p.csv", "."), ("sub/p.csv", "sub"), ("p.csv", "sub"), ("{}/project/sub/p.csv", "."), ("{}/p.csv", ".")],
)
def test_job_finds_the_data_and_holds_out_the_same_prompts(data, upload, tmp_path, monkeypatch, submitted):
    expected = split_of_train()
    assert not exit_code(*SUBMIT, "--data", data.format(tmp_path), "--working-dir", upload)
    monkeypatch.chdir(shutil.copytree(upload, tmp_path / "job"))
    shutil.rmtree(tmp_path / "project")
    assert split(submitted.call_args.args[1].words) == expected and len(expected[1]) == 10


@pytest.mark.parametrize(
    ("data", "upload", "reason"),
    [
        ("../p.csv", ".", "outside the uploaded directory"),
        ("sub/p.csv", "none", "is not uploaded"),
        ("ignored.csv", ".", "the upload leaves out"),
        ("typo.csv", ".", "does not exist"),
    ],
)
def test_data_that_the_job_would_lack_is_refused(data, upload, reason, submitted, capsys):
    assert exit_code(*SUBMIT, "--data", data, "--working-dir", upload) == 2
    assert reason in capsys.readouterr().err and not submitted.called


def test_same_submission_can_resume_its_run(tmp_path, submitted):
    assert not exit_code("submit", "--model", MODEL, "--data", "sub/p.csv", f"run.dir={tmp_path}/a", "--resume")
    words = [*submitted.call_args.args[1].words, "cluster.address=local"]
    config, _ = config_of_run(None, words, None)
    RunDir.create(config)
    resumed, _ = config_of_run(None, words, tmp_path / "a")
    assert (resumed.data, resumed.evaluation) == (config.data, config.evaluation)


def test_model_and_data_need_no_preset(submitted, monkeypatch):
    monkeypatch.setattr("quorum.cli.bench._measure_run", measure := Mock())
    inputs = ["--model", MODEL, "--data", "sub/p.csv"]
    assert not exit_code("submit", "run.dir=/shared/a", *inputs)
    assert split(submitted.call_args.args[1].words) == split_of_train()
    assert not exit_code("submit", "run.dir=/shared/a", f"model.path={MODEL}", "data.train.0.path=sub/p.csv")
    assert not exit_code("bench", "run", "run.seed=3", *inputs)
    assert "run.seed=3" in measure.call_args.args[0]["overrides"]
    assert not exit_code("plan", *inputs)


def test_benchmark_has_the_same_split_and_repeatable_options(monkeypatch):
    monkeypatch.setattr("quorum.cli.bench._measure_run", measure := Mock())
    assert not exit_code("bench", "run", "--model", MODEL, "--data", "sub/p.csv")
    options = measure.call_args.args[0]
    assert options.keys() == {"config", "overrides", "samplers", "steps", "warm_up"}
    assert split(options["overrides"]) == split_of_train()
    assert load_config(None, options["overrides"]).run.dir == "runs/bench"
    assert not exit_code("bench", "run", *options["overrides"]), "a job gets only these overrides"
    assert measure.call_args.args[0] == options


@pytest.mark.slow
def test_plan_takes_the_options_for_cpus_and_gpus(capsys):
    words = ["plan", "--model", MODEL, "--data", "sub/p.csv"]
    words += ["data.max_prompt_tokens=16", "rollout.max_completion_tokens=8"]
    assert not exit_code(*words, "--gpus", "1") and not exit_code(*words, "cluster.device=cpu")
    assert "90 to train on" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("train --data sub/p.csv --dry-run", "--model NAME"),
        ("train --model ./m --dry-run", "--data FILE"),
        ("train demo num_train_epochs=1 --dry-run", "did you mean run.num_epochs?"),
        ("train demo trainer.total_epochs=1 --dry-run", "did you mean run.num_epochs?"),
        ("controls demo --data p.csv", "data.train.0.path=FILE"),
        ("bench vote --data p.csv", "only with `quorum bench run`"),
    ],
)
def test_common_mistakes_get_their_fix(command, advice, capsys):
    assert exit_code(*command.split()) == 2 and advice in capsys.readouterr().err


def test_the_number_of_gpus_reaches_the_job(submitted):
    assert not exit_code(*SUBMIT, "--data", "sub/p.csv", "--gpus", "16")
    assert "cluster.num_gpus=16" in submitted.call_args.args[1].words
