"""Checkpoints and exports replace only what Quorum has made."""

import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest

from quorum.configs.load import dump_config, load_config
from quorum.errors import ConfigError, DataError
from quorum.orchestration.driver.export_model import _write_new_directory, write_model
from quorum.orchestration.records.checkpoint import checkpoint_steps, latest_checkpoint, roll_back_checkpoints
from quorum.orchestration.records.checkpoint_files import being_read
from quorum.orchestration.records.jsonl import append_rows
from quorum.orchestration.records.model_folder import LISTING, has_model, install_model
from quorum.orchestration.records.remote_copy import RemoteCopy
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.records.store import Store
from tests.support.builders import run_config
from tests.support.checkpoints import checkpoints, save, state


@pytest.fixture
def run(tmp_path):
    """A run with the checkpoints of steps 1, 2 and 3, but without the file `latest`."""
    made = checkpoints(tmp_path, keep=3)
    for step in (1, 2, 3):
        save(made, step)
    (tmp_path / "checkpoints/latest").unlink()
    return tmp_path


@pytest.mark.parametrize("is_empty", [False, True])
def test_resume_without_the_pointer_takes_the_newest_checkpoint(run, is_empty):
    if is_empty:
        (run / "checkpoints/latest").touch()
    assert latest_checkpoint(run)[1].step == 3
    save(checkpoints(run, keep=3), 4)
    assert checkpoint_steps(run) == [2, 3, 4]


@pytest.mark.parametrize("lost", ["state.json", "labels.json", "learner/rank0.pt", "learner/manifest.json"])
def test_incomplete_checkpoint_is_passed_over(run, lost):
    (run / "checkpoints/step-000003" / lost).unlink()
    assert latest_checkpoint(run)[1].step == 2


def test_run_with_only_damaged_checkpoints_does_not_start_again(run):
    for file in run.glob("checkpoints/*/state.json"):
        file.write_text("{")
    with pytest.raises(DataError, match="step-000003"):
        latest_checkpoint(run)


@pytest.mark.parametrize("target", [0, 1])
def test_checkpoints_that_a_rollback_discarded_are_not_resumed(run, target):
    append_rows(run / "guard.jsonl", [{"branch": 0, "rollback_to": target}])
    assert checkpoint_steps(run) == [1][:target]
    roll_back_checkpoints(run, target, 1)
    made = checkpoints(run)
    made.save(replace(state(2), branch=1), {}, {})
    made.finish_pending()
    (run / "checkpoints/latest").unlink()
    assert latest_checkpoint(run)[1].branch == 1


def test_pruning_spares_a_copy_that_the_user_has_made(run):
    shutil.copytree(run / "checkpoints/step-000001", run / "checkpoints/step-000001.mine")
    save(checkpoints(run, keep=1), 4)
    assert sorted(path.name for path in run.glob("checkpoints/step-*")) == ["step-000001.mine", "step-000004"]


def test_checkpoint_is_not_pruned_during_its_export(run):
    made = checkpoints(run, keep=1)
    with being_read(run / "checkpoints/step-000003"):
        save(made, 4)
    assert checkpoint_steps(run) == [3, 4]
    save(made, 5)
    assert checkpoint_steps(run) == [5]


def install(run, files):
    for name, text in {"config.json": "{}", **files}.items():
        (run / "staged" / name).parent.mkdir(parents=True, exist_ok=True)
        (run / "staged" / name).write_text(text)
    install_model(run / "staged", run)


def contents(folder):
    files = (file for file in folder.rglob("*") if file.is_file() and file.name not in (LISTING, "config.json"))
    return {file.relative_to(folder).as_posix(): file.read_text() for file in files}


@pytest.mark.parametrize("has_listing", [True, False])
def test_export_keeps_added_and_edited_files_and_replaces_its_own(tmp_path, has_listing):
    run, store = tmp_path / "run", tmp_path / "store"
    RunDir.create(run_config(run), "hash").close()
    install(run, {"model-00001-of-00001.safetensors": "old", "README.md": "card", "vocab.json": "words"})
    mirror = RemoteCopy(run, Store(store.as_uri()))
    mirror.copy()
    if not has_listing:
        (run / "model" / LISTING).unlink()
    mine = {"model.gguf": "converted", "awq/model.safetensors": "quantized", "README.md": "my card"}
    for name, text in mine.items():
        (run / "model" / name).parent.mkdir(exist_ok=True)
        (run / "model" / name).write_text(text)
    new = {"model.safetensors": "new", "README.md": "new card", "vocab.json": "words"}
    install(run, new)
    mirror.copy()
    assert contents(run / "model") == contents(store / "model") == mine | new | {"README.md.kept-1": "my card"}


def test_model_that_has_lost_its_weights_does_not_replace_the_stored_one(tmp_path):
    run, store = tmp_path / "run", tmp_path / "store"
    RunDir.create(run_config(run), "hash").close()
    install(run, {"model.safetensors": "old", "README.md": "old card"})
    mirror = RemoteCopy(run, Store(store.as_uri()))
    mirror.copy()
    install(run, {"model.safetensors": "new", "README.md": "new card"})
    assert contents(run / "model") == {"model.safetensors": "new", "README.md": "new card"}
    (run / "model/model.safetensors").unlink()
    mirror.copy()
    assert not has_model(run) and contents(store / "model") == {"model.safetensors": "old", "README.md": "old card"}


def exporting(config, meanwhile=lambda: None):
    pytest.importorskip("transformers")

    def export(folder):
        shutil.copytree(config.model.path, folder)
        meanwhile()

    return SimpleNamespace(export=export)


def test_export_keeps_a_folder_that_appears_meanwhile(tmp_path, tmp_path_factory):
    config, out = load_config("demo", [f"run.dir={tmp_path_factory.mktemp('run')}"]), tmp_path / "out"
    (config.run_path / "config.yaml").write_text(dump_config(config))

    def appear():
        out.mkdir()
        (out / "other.txt").write_text("mine")

    with pytest.raises(ConfigError, match="already exists"):
        _write_new_directory(exporting(config, appear), out, config, 1)
    assert contents(tmp_path) == {"out/other.txt": "mine"}


@pytest.mark.parametrize(
    "labels", ["{name: table, options: {path: HOME/t.parquet}}", "{name: teacher, options: {model: HOME/t}}"]
)
def test_model_card_has_no_local_path(tmp_path, labels):
    base = shutil.copytree(load_config("demo").model.path, tmp_path / "base")
    words = [f"run.dir={tmp_path}", f"model.path={base}", f"voting.labels={labels.replace('HOME', str(tmp_path))}"]
    config = load_config("demo", words)
    (tmp_path / "config.yaml").write_text(dump_config(config))
    write_model(exporting(config), tmp_path, config, 1)
    card = (tmp_path / "model/README.md").read_text()
    assert tmp_path.name not in card and "from base" in card and "vllm serve model " in card
