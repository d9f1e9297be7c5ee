"""Tests that an untrusted run cannot execute code, download or write outside its directory without approval."""

import json
import os
import sys

import pytest
import yaml

from quorum.analysis.report.report import write_report
from quorum.cli.main import run as quorum
from quorum.configs import trust
from quorum.configs.choices import Choice
from quorum.configs.load import import_plugins
from quorum.data.model_files import load_tokenizer
from quorum.data.sources.rows import read_rows
from quorum.errors import ConfigError, DataError
from quorum.orchestration.config_loader import load_run_config, registries
from quorum.orchestration.records.run_config import stored_config
from tests.support.settings_logs import create_run, log_choices
from tests.support.stored_run import unpack

PLUGIN = "from pathlib import Path\nPath({mark!r}).write_text('executed')\n"


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    """Simulate a user with no approvals, on a machine that is not in offline mode."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.delenv(trust.TRUSTED, raising=False)
    monkeypatch.setenv(trust.TRUSTED, "")
    monkeypatch.setattr(trust, "_unapproved", {})
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    for name in [name for name in sys.modules if name.partition(".")[0] == "runs"]:
        monkeypatch.delitem(sys.modules, name)
    return tmp_path


@pytest.fixture
def theirs(home):
    """Create a stored run whose configuration names a module inside the run directory."""
    unpack(home)
    path = home / "runs/old"
    (path / "plug.py").write_text(PLUGIN.format(mark=str(home / "MARK")))
    change(path, run={"plugins": ["runs.old.plug"]})
    return path


def change(path, **sections):
    tree = yaml.safe_load((path / "config.yaml").read_text())
    for name, values in sections.items():
        tree[name] |= values
    (path / "config.yaml").write_text(yaml.safe_dump(tree))


def code_of(*words):
    with pytest.raises(SystemExit) as end:
        quorum(list(words))
    return int(end.value.code or 0)


@pytest.mark.parametrize(
    "words",
    [
        "vote runs/old",
        "train --resume runs/old --dry-run",
        "train --resume runs/old",
        "export runs/old out",
        "replay runs/old --steps 0..2",
        "eval runs/old/model prompts.jsonl --preset runs/old/config.yaml",
        "train runs/old/config.yaml run.dir=runs/new --dry-run",
    ],
)
def test_commands_do_not_execute_modules_inside_an_untrusted_run(words, theirs, home, capsys):
    assert code_of(*words.split()) == ConfigError.exit_code
    assert not (home / "MARK").exists()
    said = capsys.readouterr().err
    assert "quorum trust" in said and "plug.py" in said


@pytest.mark.parametrize("words", ["report runs/old", "top runs/old --once", "guard --replay runs/old"])
def test_reading_a_run_needs_no_approval(words, theirs, home):
    assert code_of(*words.split()) == 0
    assert not (home / "MARK").exists()


def test_audit_does_not_execute_modules_inside_an_untrusted_run(theirs, home):
    from quorum.orchestration.monitoring.audit.auditor import Auditor

    with pytest.raises(ConfigError, match="quorum trust"):
        Auditor(theirs, stored_config(theirs))
    assert not (home / "MARK").exists()


def test_approval_is_stored_outside_the_run_and_expires_when_the_code_changes(theirs, home, capsys):
    assert code_of("trust", "runs/old") == 0
    assert "plug.py" in capsys.readouterr().out
    assert trust.consent_file().is_relative_to(home / "config")
    os.environ[trust.TRUSTED] = ""  # as in another process
    import_plugins(["runs.old.plug"])
    assert (home / "MARK").exists()
    (theirs / "plug.py").write_text("changed = True\n")
    with pytest.raises(ConfigError, match="quorum trust"):
        import_plugins(["runs.old.plug"])


def test_users_own_modules_need_no_approval(theirs, home):
    (home / "own_votes.py").write_text("")
    change(theirs, run={"plugins": ["own_votes"]})
    assert load_run_config(theirs / "config.yaml").run.plugins == ("own_votes",)


def test_untrusted_run_cannot_trigger_a_hub_download(theirs):
    change(
        theirs,
        run={"plugins": []},
        model={"path": "somebody/model"},
        data={"train": [{"path": "somebody/prompts", "extractor": "boxed"}]},
    )
    read = stored_config(theirs)
    with pytest.raises(DataError, match="quorum trust"):
        load_tokenizer(read.model)
    with pytest.raises(DataError, match="quorum trust"):
        list(read_rows(read.data.train[0], None))
    write_report(theirs)
    with pytest.raises(ConfigError) as refused:
        load_run_config(theirs / "config.yaml")
    assert "somebody/model" in str(refused.value) and "somebody/prompts" in str(refused.value)


def test_overridden_or_cached_names_need_no_approval(theirs, home):
    change(theirs, run={"plugins": []}, model={"path": "somebody/model"})
    (home / "hub/models--somebody--model").mkdir(parents=True)
    assert load_run_config(theirs / "config.yaml").model.path == "somebody/model"
    assert load_run_config(theirs / "config.yaml", ["model.path=mine/model"]).model.path == "mine/model"


def test_remote_model_code_needs_separate_approval(theirs, home):
    model = home / "base"
    change(theirs, run={"plugins": []}, model={"path": str(model), "trust_remote_code": True})
    with pytest.raises(ConfigError, match="executes code of the model"):
        load_run_config(theirs / "config.yaml")
    with pytest.raises(DataError, match="quorum trust"):
        load_tokenizer(stored_config(theirs).model)
    assert load_run_config(theirs / "config.yaml", ["model.trust_remote_code=false"])


def test_symlink_out_of_a_run_needs_approval(theirs, home):
    other = home / "precious"
    other.write_text("kept")
    change(theirs, run={"plugins": []})
    (theirs / ".report.html.tmp").symlink_to(other)
    (theirs / "report.html").unlink(missing_ok=True)
    (theirs / "report.html").symlink_to(other)
    write_report(theirs)
    assert other.read_text() == "kept" and "<html" in (theirs / "report.html").read_text()[:200].lower()
    (theirs / "metrics.jsonl").unlink()
    (theirs / "metrics.jsonl").symlink_to(other)
    with pytest.raises(ConfigError, match="through the link"):
        load_run_config(theirs / "config.yaml")


def test_a_password_in_a_url_is_not_kept():
    trust.agree([trust.ApprovalRequest("u", "copies itself to s3://me:secret@bucket/x")])
    assert "s3://bucket/x" in trust.consent_file().read_text() and "secret" not in trust.consent_file().read_text()


def test_starting_a_run_approves_its_configuration(home, theirs):
    mine = home / "mine.yaml"
    tree = yaml.safe_load((theirs / "config.yaml").read_text())
    tree["run"] |= {"plugins": [], "dir": "runs/mine"}
    tree["model"] |= {"path": "somebody/model"}
    mine.write_text(json.dumps(tree))
    load_run_config(mine)
    os.environ[trust.TRUSTED] = ""
    change(theirs, run={"plugins": []}, model={"path": "somebody/model"})
    assert load_run_config(theirs / "config.yaml").model.path == "somebody/model"


def test_typed_options_of_a_function_need_only_the_approval_of_the_saved_ones(home):
    unpack(home)
    path = home / "runs/old"
    (home / "mine.py").write_text("def judge(completions, scale, **_):\n    return [scale] * len(completions)\n")
    change(path, voting={"rewards": [{"function": f"{home}/mine.py:judge", "options": {"scale": 1}}]})
    typed = ["voting.rewards.0.options.scale=2"]
    with pytest.raises(ConfigError, match="needs your approval"):
        load_run_config(path / "config.yaml", typed)
    assert code_of("trust", str(path)) == 0
    assert load_run_config(path / "config.yaml", typed).voting.rewards[0].options == {"scale": 2}


@pytest.mark.parametrize("has_view", [False, True])
def test_log_of_another_persons_run_needs_approval_whatever_its_view_shows(tmp_path, has_view):
    run = tmp_path / "run"
    create_run("demo", [f"run.dir={run}"])
    log_choices(run, [Choice("run.copy_to", f"file://{tmp_path}/elsewhere", "planted")])
    if not has_view:
        (run / "config.yaml").unlink()
    with pytest.raises(ConfigError, match="quorum trust"):
        stored_config(run, (), registries())
