"""Tests of the installed wheel, in a user's project that loads its model from a hub.

The project has packages named `data`, `configs`, `learner` and `utils`, which Quorum must not shadow.
"""

import json
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.integration.reference_gap import assert_gap_is_only_rounding
from tests.support.integration.run_helpers import ROOT, SIMULATED
from tests.support.own_hub import NAME, own_hub
from tests.support.source_rules import PACKAGES

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(400)]
SMALL = (
    "run.num_steps=1",
    "rollout.num_samplers=1",
    "rollout.prompts_per_step=4",
    "rollout.completions_per_prompt=4",
    "learner.num_ranks=1",
    "evaluation.data=[]",
)
PLUGIN = '''
"""Reads answers with what the project has."""

from configs import MARK
from data.loader import clean
from learner import NAME
from utils import last

from quorum.voting import EXTRACTORS, Entry


def read(text, options):
    return clean(last(text, MARK))


EXTRACTORS[NAME] = Entry(read)
'''


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    """Build the wheel from a copy of the source, so that nothing is written into the checkout."""
    source = tmp_path_factory.mktemp("source") / "quorum"
    source.mkdir()
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    for name in ("scripts", "requirements", *PACKAGES):
        shutil.copytree(ROOT / name, source / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    words = [sys.executable, "-m", "pip", "wheel", "-qq", "--no-deps", "--no-build-isolation", "-w", ".", "."]
    subprocess.run(words, cwd=source, check=True, timeout=200)
    [built] = source.glob("*.whl")
    return built


@pytest.fixture(scope="module")
def python(wheel, tmp_path_factory):
    """Return the interpreter of an environment with the wheel and the tests' dependencies, but without the checkout."""
    environment = tmp_path_factory.mktemp("environment")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(environment)], check=True, timeout=100)
    [packages] = environment.glob("lib/python*/site-packages")
    (packages / "stack.pth").write_text(str(Path(pytest.__file__).parents[1]))
    words = [sys.executable, "-m", "pip", "--python", str(environment / "bin/python"), "install", "-qq", "--no-deps"]
    subprocess.run([*words, "--no-index", str(wheel)], check=True, timeout=200)
    return environment / "bin/python"


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    sources = {
        "configs/__init__.py": "MARK = '='",
        "data/__init__.py": "",
        "data/loader.py": "def clean(text):\n    return text.strip() or None",
        "learner/__init__.py": "NAME = 'mine'",
        "utils/__init__.py": "def last(text, mark):\n    return text.rpartition(mark)[2]",
        "my_votes.py": PLUGIN,
        "train.py": "import sys, data.loader, utils\nimport quorum\nprint(quorum.train('demo', sys.argv[1:]).path)",
    }
    for name, text in sources.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    return folder


def run(project, *command, **env):
    clean = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(
        [*map(str, command)],
        cwd=project,
        env=clean | {"VLLM_LOGGING_LEVEL": "ERROR"} | env,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout[-4000:]
    return done.stdout


def test_the_wheel_has_one_package(wheel):
    names = {name.partition("/")[0] for name in zipfile.ZipFile(wheel).namelist()}
    assert {name for name in names if not name.endswith(".dist-info")} == {"quorum"}


def test_the_wheel_has_the_files_that_quorum_install_reads(wheel):
    needed = {f"quorum/requirements/{name}" for name in ("cpu.lock", "gpu.lock", "sdists.txt")}
    assert needed <= set(zipfile.ZipFile(wheel).namelist())


def test_the_wheel_has_the_cluster_recipes(wheel):
    recipes = {f"quorum/configs/cluster/{file.name}" for file in (ROOT / "configs/cluster").iterdir()}
    assert recipes <= set(zipfile.ZipFile(wheel).namelist())


PLUGGED = ("run.plugins=[my_votes]", "voting.extractor=mine", *SMALL)
BFLOAT16 = ("rollout.dtype=bfloat16", "learner.precision=bfloat16")
"""The precision of GPU runs. The model is small enough for CPUs that have to emulate it."""


@pytest.fixture(scope="module")
def trained(python, project, tmp_path_factory):
    """Train a model by its hub name. Return the command's output and the weight files that the hub served."""
    with own_hub(ROOT / "data/demo/base", seconds=2) as hub:
        words = ("run.dir=runs/command", f"model.path={NAME}", *PLUGGED, *BFLOAT16)
        words += ("rollout.prompts_per_step=16",)  # Few tokens would give a noisy estimate of the rounding error.
        env = hub.environment(tmp_path_factory.mktemp("home"))
        return run(project, python.with_name("quorum"), "train", "demo", *words, **env), hub.fetched


def test_a_command_trains_with_a_plug_in_that_imports_the_projects_packages(trained, project):
    assert "RESULT" in trained[0]
    assert (project / "runs/command/model/config.json").is_file()


def test_sampler_and_learner_agree_in_bfloat16(trained, project):
    assert_gap_is_only_rounding(project / "runs/command", ROOT / "data/demo/base")


def test_a_model_is_downloaded_once_and_before_the_actors_start(trained, project):
    assert trained[1] == ["model.safetensors"]
    assert json.loads((project / "runs/command/start.json").read_text())["phases"]["models"] > 2


def test_a_script_of_the_project_trains(python, project):
    words = ("run.dir=runs/script", *PLUGGED, *SIMULATED, "report.audit=false")
    assert "runs/script" in run(project, python, "train.py", *words)
