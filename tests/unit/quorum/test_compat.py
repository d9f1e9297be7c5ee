"""Programs written for earlier releases keep working, also beside user packages that have the same names."""

import importlib
import os
import pickle
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from quorum._compat.importer import LOCATION_OF, resolve
from quorum._compat.names import COMMANDS, RENAMED_METHODS
from quorum._compat.released import OFFERED_NAMES
from tests.support.source_rules import PACKAGES

ROOT = Path(__file__).resolve().parents[3]


def run(cwd: Path, *arguments: str, path: Path = ROOT) -> str:
    """Run Python with Quorum's source on the path behind the user's directory, and return its output."""
    environment = os.environ | {"PYTHONPATH": f"{cwd}{os.pathsep}{path}"}
    done = subprocess.run(
        [sys.executable, *arguments], cwd=cwd, env=environment, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout.strip()


def write(folder: Path, **files: str) -> Path:
    for name, text in files.items():
        path = folder / f"{name.replace('__in_', '/')}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return folder


SAME = """
import voting.extract, configs.schema
from voting import vote
import sys, quorum, quorum.voting.extract, quorum.configs.schema
assert voting.extract.EXTRACTORS is quorum.voting.extract.EXTRACTORS and vote is quorum.vote
assert configs.schema.RunConfig is quorum.configs.schema.RunConfig
assert not [name for name in sys.modules if name.startswith("voting") and hasattr(sys.modules[name], "__file__")]
print(quorum.voting.__file__.startswith({root!r}))
"""


@pytest.mark.ci
@pytest.mark.parametrize("first", ["", "import quorum\n"], ids=["old name first", "quorum first"])
def test_old_path_gives_the_current_objects(tmp_path, first):
    assert run(tmp_path, "-c", first + SAME.format(root=str(ROOT))) == "True"


def test_user_package_takes_precedence_over_an_old_path(tmp_path):
    write(tmp_path, data__in___init__="", data__in_loader="ROWS = 3", configs="MINE = True")
    code = """
import data.loader, configs
from quorum.configs.load import load_config
from quorum.data import prompts
assert data.loader.ROWS == 3 and configs.MINE and load_config("demo")
from voting import vote
try:
    import data.prompts
except ModuleNotFoundError as error:
    print(error)
"""
    assert run(tmp_path, "-c", code) == "No module named 'data.prompts'"


def test_folder_without_init_file_keeps_its_modules_and_hides_no_old_path(tmp_path):
    write(tmp_path, data__in_mine="ROWS = 4", data__in_deep__in_er="ROWS = 5")
    code = "import data.prompts, data.mine, data.deep.er, quorum.data.prompts as ours\n"
    code += "print(data.prompts.PromptSet is ours.PromptSet, data.mine.ROWS, data.deep.er.ROWS)"
    assert run(tmp_path, "-c", code) == "True 4 5"


def test_released_commands_start(tmp_path):
    assert run(tmp_path, "-m", "orchestration", "--version") == run(tmp_path, "-m", "quorum", "--version")
    assert "usage: " in run(tmp_path, "-m", "orchestration.jobs.supervisor", "--help")


@pytest.mark.parametrize("command", COMMANDS)
def test_released_command_has_code_to_run(command):
    assert importlib.util.find_spec(command).loader.get_code(command) is not None


def test_command_that_is_not_installed_names_its_replacement(monkeypatch):
    monkeypatch.setitem(COMMANDS, "benchmarks.log_records", "absent.log_records")
    with pytest.raises(ImportError, match="has moved to absent.log_records, which is not part of the installed"):
        importlib.util.find_spec("benchmarks.log_records").loader.get_code("benchmarks.log_records")


@pytest.mark.ci
@pytest.mark.parametrize("first", ["", "import quorum\n"], ids=["old name first", "quorum first"])
def test_upload_with_copied_links_loads_each_module_once(tmp_path, first):
    copy = tmp_path / "upload"
    for name in PACKAGES:
        shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__", "demo"))
    assert not (copy / "quorum/voting").is_symlink()
    (tmp_path / "work").mkdir()
    assert run(tmp_path / "work", "-c", first + SAME.format(root=str(copy)), path=copy) == "True"


def test_every_offered_name_can_be_imported_from_its_released_path():
    pytest.importorskip("torch")
    offered = [(path, name) for path, names in OFFERED_NAMES.items() for name in names.split()]
    assert {name for _, name in offered} == set(LOCATION_OF)
    for path, name in offered:
        found, current = getattr(importlib.import_module(path), name), resolve(name)
        assert found is current or issubclass(current, found), f"{path}.{name}"
    for name, methods in RENAMED_METHODS.items():
        assert all(getattr(resolve(name), old) is getattr(resolve(name), new) for old, new in methods.items())


def test_internal_names_have_no_alias():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("voting.tally")
    assert not hasattr(importlib.import_module("voting.rules"), "make_rule")


def test_pickles_of_earlier_releases_find_their_classes():
    from quorum.voting import VotedGroup

    for module in (b"voting.library", b"quorum.voting.library"):
        assert pickle.loads(b"c" + module + b"\nVotedGroup\n.") is VotedGroup


def test_engine_plugin_can_use_the_released_fields():
    from rollout.settings import SamplerSettings

    from quorum.transfer import WeightReceipt, WeightUpdate
    from quorum.types import GroupRequest

    settings = SamplerSettings(sampler_id="s", model="m", max_model_len=8)
    assert (settings.seed, settings.log_level, settings.leaves_groups_alone) == (0, "ERROR", False)
    assert WeightUpdate(manifest=None, epoch=0, verify=False, timeout_seconds=1).payload.get("handles", ()) == ()
    assert GroupRequest(key=None, prompt=None, sampling=None, seed=0, required_version=0).num_together == 0
    receipt = WeightReceipt(sampler_id="s", version=1, checksums={}, seconds={"update": 2.0})
    assert pickle.loads(pickle.dumps(receipt)).seconds == {"update": 2.0}


def test_plugin_fields_accepts_its_released_keyword():
    from configs.load import load_config, plugin_fields

    assert dict(plugin_fields(config=load_config("demo")))["rollout.engine"].name == "vllm"


def test_view_id_matches_the_ids_of_loaded_rows():
    from quorum.configs.schema import DataSource
    from quorum.data.prompts import view_id
    from quorum.data.sources.columns import Row, row_key
    from quorum.data.sources.identity import row_ids

    source = DataSource(path="prompts.jsonl", columns={"id": "id", "paraphrase": "other"})
    row = Row("line 1", "0", {"id": "a"}, ("id", "other"))
    ids = [view_id("set", row_key(row, source), is_paraphrase=flag) for flag in (False, True)]
    assert ids == row_ids(row, source, "set")


def test_peak_loss_keeps_its_released_field():
    from orchestration.watch.guard.detectors import PeakLoss, PeakLossOptions

    options = PeakLossOptions(metric="eval/supported_share", loss=0.1, unless_best="vote/agreement_share")
    detector = PeakLoss(options, _excuse=0.5)
    assert detector._excuse == 0.5
    detector.update({options.metric: 0.9, options.unless_best: 0.75}, 0)
    assert detector._excuse == 0.75


@pytest.mark.stack
@pytest.mark.all
def test_learner_group_rebuilds_for_another_run(tmp_path):
    from learner.group import LearnerGroup

    from tests.support.integration.learner_processes import make_config, make_model
    from tests.support.integration.local_ray import local_ray

    local_ray()
    first, second = (make_config(make_model(tmp_path / f"{size}", hidden_size=size)) for size in (32, 64))
    group = LearnerGroup.start(first)
    try:
        before = group.describe_version(0, 0)
        group.rebuild(second)
        assert group.config is second and group.describe_version(0, 0).tensors != before.tensors
    finally:
        group.stop()
