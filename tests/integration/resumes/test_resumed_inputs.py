"""Tests of resuming a run after its code has been edited or its files have moved."""

import importlib
import json
import os
import pickle
import shutil
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from quorum.cli.runs import trust as approve
from quorum.configs import trust
from quorum.configs.functions import load_function
from quorum.data.prompts.loading import PromptSet
from quorum.data.sources.identity import source_identities
from quorum.errors import ConfigError
from quorum.inputs.arguments import resolve_arguments
from quorum.inputs.options import with_options
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.evaluation_passes import evaluation_sources
from quorum.orchestration.setup.preflight import Preflight
from quorum.orchestration.setup.resume.config import resume_notes
from quorum.utils.ray_job import JOB_CONFIG
from tests.support.kinds import others
from tests.support.resolving import config_of_run

CHECKED = Preflight(plan=None, model=None, train=PromptSet(()), evaluation=None)
RUN = Path("runs/a")
MINE = '''
from my_values import value as sign

def score(completions, **_):
    return [1 * sign()]

def search() -> int:
    """Search."""
    return sign()

class Scorer:
    def __call__(self, completions):
        return score(completions)

if __name__ == "__main__":
    print("trial")
'''


class Project:
    """A project folder in which each call of `train` behaves like a new process."""

    def __init__(self, root):
        self.root, self.folders = root, [one for one in sys.path if one]
        self.notes = ""

    def forget_modules(self):
        for name in [name for name in sys.modules if name.startswith(("my_code", "my_values", "quorum_file_"))]:
            del sys.modules[name]
        sys.path[:] = [os.getcwd(), *self.folders]
        importlib.invalidate_caches()
        trust._unapproved.clear()

    def train(self, script="", overrides=(), source="demo", resume=True):
        """Start or resume the run with the variables of `script` as arguments, and return its configuration."""
        self.forget_modules()
        exec(script, names := {"__name__": "__main__"})
        arguments = {name: names[name] for name in ("rewards", "tools", "train_dataset") if name in names}
        words = [f"run.dir={RUN}", "cluster.device=cpu", *overrides] if resume is True else overrides
        request = resolve_arguments(source, words, resume=resume, **arguments)
        config, path = config_of_run(*request)
        if path is None:
            RunDir.create(config, CHECKED.prompts_hash).close()
        else:
            self.notes = "\n".join(resume_notes(path, config, CHECKED.prompts_hash))
            RunDir.resume(path, config).close()
        return config

    def resume(self, *overrides, run=RUN):
        return self.train(overrides=overrides, source=None, resume=run)

    def move(self, name):
        os.renames(Path.cwd(), self.root / name)
        os.chdir(self.root / name)


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv(trust.TRUSTED, "")
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("my_code.py").write_text(MINE)
    Path("my_values.py").write_text("SIGN = +1\ndef value():\n    return SIGN\n")
    yield (project := Project(tmp_path))
    project.forget_modules()


def edit(file, old, new):
    assert old in Path(file).read_text()
    Path(file).write_text(Path(file).read_text().replace(old, new))


def reward(config):
    return load_function(config.voting.rewards[0].function, "")(completions=["x"])[0]


def forget_approvals():
    trust.consent_file().unlink()
    os.environ[trust.TRUSTED] = ""


def remove_records():
    """Make the run look like one from a release that recorded neither its code nor its place."""
    for name in ("code.json", "places.json"):
        (RUN / name).unlink(missing_ok=True)


def in_script(body, before=""):
    return f"{before}\ndef score(completions):\n    {body}\nrewards = [score]\n"


BY_FILE = "rewards = ['my_code.py:score']"
IMPORTED = "from my_code import score; rewards = [score]"
SCORE = "reward function score"


@pytest.mark.parametrize(
    ("script", "overrides", "title"),
    [
        (BY_FILE, [], SCORE),
        *others(
            (IMPORTED, [], SCORE),
            ("rewards = ['~/project/my_code.py:score']", [], SCORE),
            ("rewards = ['my_code:score']", [], SCORE),
            ("import my_code, functools; rewards = [functools.partial(my_code.score, x=1)]", [], SCORE),
            ("import my_code; rewards = [my_code.Scorer()]", [], "reward function Scorer"),
            ("from my_code import search; tools = [search]", [], "tool search"),
            ("", ["rollout.tools=my_code.py:search"], "tool search"),
            ("", ["rollout.tools=my_code:search"], "tool search"),
            ("", ["voting.verifier=my_code:score"], "verifier"),
            ("", ["run.plugins=[my_code]"], "plug-in module my_code"),
        ),
    ],
)
def test_every_resume_names_edited_code(project, caplog, script, overrides, title):
    project.train(script, overrides)
    project.train(script, overrides)
    assert not project.notes and not caplog.text
    edit("my_code.py", "trial", "edited")
    for resume in (project.resume, lambda: project.train(script, overrides)):
        caplog.clear()
        resume()
        warning = f"The {title} has changed since the run started, in {Path.cwd()}/my_code.py."
        assert warning in project.notes and warning in caplog.text
    edit("my_code.py", "edited", "trial")
    project.resume()
    assert "changed back" in project.notes
    assert [one["incarnation"] for one in json.loads((RUN / "code.json").read_text())] == [0, 2, 4]


def test_hashes_of_reachable_code_are_kept_but_not_compared(project):
    project.train(BY_FILE)
    stored = {"incarnation": 0, "code": {SCORE: {"my_code.py": "c29ee6cbcd3a57d5"}}}
    (RUN / "code.json").write_text(json.dumps([stored]))
    project.resume()
    first, second = json.loads((RUN / "code.json").read_text())
    assert not project.notes and first["code"] == stored["code"] and SCORE in second["hashes"]


def test_refusal_does_not_promise_a_saved_version_of_an_imported_function(project):
    project.train(IMPORTED)
    edit("my_code.py", "1 *", "-1 *")
    with pytest.raises(ConfigError, match=r"function score.*no copy of imported modules"):
        project.train(IMPORTED)
    assert reward(project.resume()) == -1 and "score has changed" in project.notes


@pytest.mark.parametrize("is_old", [False, *others(True)])
def test_changed_attribute_is_named_and_the_first_pickle_is_kept(project, is_old):
    script = in_script("return [score.scale + 0 * random()]", "from random import random; random()")
    first = project.train(script + "score.scale = 1")
    project.train("# A comment.\n" + script + "score.scale = 1")
    assert not project.notes
    if is_old:
        remove_records()
    assert reward(project.train(script + "score.scale = -1")) == -1 and "score has changed" in project.notes
    project.forget_modules()
    assert reward(first) == 1


@pytest.mark.slow
def test_job_compares_the_code_of_a_new_upload(project, monkeypatch):
    monkeypatch.setenv(JOB_CONFIG, "{}")
    monkeypatch.setenv(trust.TRUSTED, trust.EVERYTHING)
    run = project.root / "shared"
    project.move("runtime_resources/working_dir_files/first")
    project.train(BY_FILE, [f"run.dir={run}", "cluster.address=local"])
    project.move("runtime_resources/working_dir_files/second")
    assert project.resume(run=run).voting.rewards[0].function == "my_code.py:score" and not project.notes
    edit("my_code.py", "1 *", "2 *")
    project.resume(run=run)
    assert "score has changed" in project.notes


@pytest.mark.slow
def test_run_without_a_record_names_a_newer_file(project):
    project.train(BY_FILE)
    remove_records()
    project.resume()
    assert not project.notes
    remove_records()
    os.utime("my_code.py", (time.time() + 9,) * 2)
    project.resume()
    assert "score may have changed" in project.notes


@pytest.mark.parametrize(("suffix", "is_old"), [(".pickle", False), *others((".py", False), (".pickle", True))])
def test_approval_covers_the_content_of_a_saved_function(project, capsys, suffix, is_old):
    config = project.train(in_script("return [5]"))
    forget_approvals()
    if is_old:
        trust.agree([replace(need, content="") for need in trust.needs(config)])
    else:
        approve("a")
    assert reward(project.resume()) == 5
    Path(config.voting.rewards[0].module).with_suffix(suffix).write_bytes(pickle.dumps(len))
    for resume in (project.resume, project.train):
        with pytest.raises(ConfigError, match="quorum trust"):
            resume()
    capsys.readouterr()
    approve("a")
    assert "Approved" in capsys.readouterr().out
    assert reward(project.train(in_script("return [5]"))) == 5


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o600), *others((0o002, 0o660))])
def test_pickle_is_private(project, umask, mode):
    before = os.umask(umask)
    try:
        project.train(IMPORTED)
    finally:
        os.umask(before)
    assert next(Path("runs").rglob("*.pickle")).stat().st_mode & 0o777 == mode


@pytest.mark.parametrize("is_old", [False, *others(True)])
def test_project_can_move_twice(project, is_old):
    os.renames("my_values.py", "src/my_values.py")
    Path("base").mkdir()
    script = in_script("return [value()]", "import sys; sys.path.append('src'); from my_values import value")
    project.train(script + "train_dataset = ['a']; tools = ['my_code.py:search']", [f"model.path={Path.cwd()}/base"])
    if is_old:
        remove_records()
    for name, resume in (("second", project.resume), ("deep/third", project.train)):
        project.move(name)
        config = resume()
        assert reward(config) == 1 and Path(config.data.train[0].path).is_file()
        assert config.rollout.tools == (f"{Path.cwd()}/my_code.py:search",)
        assert (config.model.path, config.learner.kl.reference) == (f"{Path.cwd()}/base", "base")
        assert project.notes.count("is now at") == 4 and "change" not in project.notes


@pytest.mark.slow
def test_moved_function_outside_the_working_directory_needs_approval(project):
    project.train(BY_FILE)
    project.move("downloaded")
    os.chdir(project.root)
    with pytest.raises(ConfigError, match="quorum trust"):
        project.resume(run="downloaded/runs/a")
    approve("downloaded/runs/a")
    assert reward(project.resume(run="downloaded/runs/a")) == 1


@pytest.mark.slow
def test_missing_saved_function_names_its_folder(project):
    project.train(IMPORTED)
    shutil.rmtree("runs/.inputs")
    with pytest.raises(ConfigError, match=r"\.inputs beside the run"):
        reward(project.resume())


@pytest.mark.parametrize("is_old", others(False, True))
def test_moved_files_of_the_same_name_keep_their_prompt_ids(project, is_old):
    def identities(config):
        return source_identities(config.data.train), source_identities(evaluation_sources(config))

    files = ["sets/a/train.csv", "sets/b/train.csv"]
    for file in map(Path, files):
        file.parent.mkdir(parents=True)
        file.write_text("prompt\nx\n")
    words = with_options("replication", [f"run.dir={RUN}"], model="./m", data=files, is_resumed=False)
    first = identities(project.train(overrides=words, source="replication"))
    if is_old:
        remove_records()
    os.chdir("runs")
    config = project.resume(run="a")
    assert identities(config) == first and Path(config.evaluation.data[1].path).is_file()
    os.rename("../sets", "moved")
    words = with_options(None, [], model=None, data=[one.replace("sets", "moved") for one in files], is_resumed=True)
    assert identities(project.resume(*words, run="a")) == identities(stored_config(Path("a"))) == first
