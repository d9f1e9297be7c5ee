"""Tests reward functions that are named by the path of their file."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from quorum import vote
from quorum.configs import trust
from quorum.configs.load import dump_config
from quorum.errors import ConfigError, DataError
from quorum.orchestration.jobs.upload_checks import check_needed_files
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.voting.rewards.function_loader import with_absolute_function_paths
from quorum.voting.rewards.reward_functions import load_functions
from tests.support.builders import run_config
from tests.support.resolving import config_of_run

SCORE = "def score(solution_str):\n    return len(solution_str)\n"


@pytest.fixture(autouse=True)
def new_user(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv(trust.TRUSTED, "")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(trust, "_unapproved", {})


def write(path, text=SCORE):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


@pytest.mark.slow
def test_files_with_the_same_name_stay_apart_and_can_import_their_neighbors(tmp_path):
    write("my code:1/math.py", "import math, neighbor\nscore = lambda solution_str: math.sqrt(neighbor.AREA)")
    write("my code:1/neighbor.py", "AREA = 9")
    write("other/math.py")
    terms = ["my code:1/math.py:score", {"function": f"{tmp_path}/other/math.py:score", "name": "length"}]
    assert vote([["1", "22"]], rewards=terms)[0].terms == {"score": (3, 3), "length": (1, 2)}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "mine.py does not exist"),
        ("", "mine.py does not define that name"),
        ("\n1 / 0", r"ZeroDivisionError: division by zero \(line 2\)"),
        ("def score(:", "SyntaxError.*line 1"),
        ("raise SystemExit(2)", "SystemExit: 2"),
        ("from . import other", "package.module:function"),
    ],
)
def test_unusable_file_is_explained(text, message):
    if text is not None:
        write("mine.py", text)
    for _ in range(2):
        with pytest.raises(ConfigError, match=message):
            vote([["1"]], rewards=["mine.py:score"])


def test_own_run_resumes_from_another_directory_and_after_the_file_has_moved(tmp_path, monkeypatch):
    write("code/mine.py")
    write("my.yaml", dump_config(run_config(voting={"rewards": ["code/mine.py:score"]})))
    RunDir.create(config_of_run("my.yaml", ["run.dir=run"], None)[0]).close()
    monkeypatch.chdir("home")
    [loaded] = load_functions(config_of_run(None, [], tmp_path / "run")[0].voting)
    assert loaded.target("abc") == 3
    (tmp_path / "code").rename("moved")
    resumed, _ = config_of_run(None, ["voting.rewards.0.function=moved/mine.py:score"], tmp_path / "run")
    assert resumed.voting.rewards[0].module == str(tmp_path / "home/moved/mine.py")


def test_file_of_an_untrusted_run_is_not_executed():
    config = run_config(run={"dir": "run"}, voting={"rewards": ["run/mine.py:score"]})
    RunDir.create(config).close()
    write("run/mine.py", f"open('executed', 'w').close()\n{SCORE}")
    with pytest.raises(ConfigError, match="executes .*run/mine.py"):
        load_functions(config.voting)
    with pytest.raises(ConfigError, match="calls the function run/mine.py:score; it executes"):
        config_of_run(None, [], "run")
    with pytest.raises(DataError, match="untrusted run"):
        with_absolute_function_paths(stored_config(Path("run")))
    assert not Path("executed").exists()
    trust.agree(trust.needs(config))
    load_functions(config.voting)
    write("run/mine.py")
    with pytest.raises(ConfigError, match="has changed"):
        load_functions(config.voting)


def test_job_reads_the_file_from_its_upload(tmp_path, monkeypatch):
    pytest.importorskip("ray")
    upload = tmp_path / "runtime_resources/working_dir_files/package"
    write(upload / "code/mine.py")
    monkeypatch.chdir(upload)
    config = run_config(voting={"verifier": "code/mine.py:score"})
    assert with_absolute_function_paths(config) == config
    check_needed_files(config, "demo", upload)
    with pytest.raises(ConfigError, match="needs code/mine.py, which the upload leaves out"):
        check_needed_files(config, "demo", upload, ["code"])


def test_parameter_with_the_name_of_the_answer_column_gets_the_pseudo_label():
    write("mine.py", "def score(completions, y):\n    return [float(y[0])] * len(completions)")
    data = {"train": [{"path": "p.jsonl", "columns": {"answer": "y"}}]}
    write("my.yaml", dump_config(run_config(data=data, voting={"rewards": ["mine.py:score"]})))
    RunDir.create(config_of_run("my.yaml", ["run.dir=run"], None)[0]).close()
    resumed, _ = config_of_run("my.yaml", [], "run")
    assert vote([[r"\boxed{7}"] * 2], resumed.voting)[0].rewards.tolist() == [7, 7]


@pytest.mark.slow
def test_printed_text_is_shown_escaped_and_shortened(capsys):
    write("mine.py", "def score(completions):\n    print('\\x1b' + 'x' * 5000)\n    return [1]")
    vote([["1"]], rewards=["mine.py:score"])
    assert capsys.readouterr().err == f"quorum: score printed: \\x1b{'x' * 3999} ... (1,002 more bytes)\n"
