"""Tests of a run in a directory that already exists, and of telling a copied run from a moved one."""

import shutil

import pytest

from quorum.errors import ConfigError, ResourceError, StorageError
from quorum.orchestration.records.remote_copy import RemoteCopy
from quorum.orchestration.records.remote_fetch import fetch_run
from quorum.orchestration.records.run_dir import TRACKERS_FILE, RunDir, is_locked, is_vacant, read_info
from quorum.orchestration.records.store import Store
from quorum.orchestration.setup.inputs import _prompt_cache
from quorum.orchestration.setup.preflight import _check_run_dir
from tests.support.builders import run_config
from tests.support.read_only import make_read_only


@pytest.fixture
def volume(tmp_path):
    """Return a directory that looks like the mount point of a new volume."""
    (tmp_path / "volume/lost+found").mkdir(parents=True)
    return tmp_path / "volume"


def test_run_fills_an_empty_directory_without_replacing_it(volume):
    inode = volume.stat().st_ino
    _check_run_dir(run_config(volume))
    run = RunDir.create(run_config(volume), "hash")
    assert volume.stat().st_ino == inode
    assert is_locked(volume) and read_info(volume) == run.info and (volume / "checkpoints").is_dir()
    run.close()
    with pytest.raises(ConfigError, match=r"already exists.*--resume"):
        RunDir.create(run_config(volume))


def test_directory_with_a_file_is_refused_and_unchanged(volume):
    (volume / "notes.txt").touch()
    for start in (_check_run_dir, RunDir.create):
        with pytest.raises(ConfigError, match="already exists"):
            start(run_config(volume))
    assert {entry.name for entry in volume.iterdir()} == {"lost+found", "notes.txt"}


def test_read_only_empty_directory_is_refused(volume, monkeypatch):
    make_read_only(volume, monkeypatch)
    with pytest.raises(ResourceError, match="volume is not writable"):
        _check_run_dir(run_config(volume))


def test_prompt_cache_moves_if_the_directorys_parent_is_read_only(volume, tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert _prompt_cache(run_config(volume / "run")) == volume / ".prompts"
    make_read_only(volume, monkeypatch)
    folder = _prompt_cache(run_config(volume / "run"))
    assert folder.is_dir() and not folder.is_relative_to(volume)


def test_failed_start_leaves_the_directory_usable(volume, monkeypatch):
    def fail(self):
        raise StorageError("disk full")

    with monkeypatch.context() as patch, pytest.raises(ResourceError, match="disk full"):
        patch.setattr(RunDir, "_write_info", fail)
        RunDir.create(run_config(volume))
    assert is_vacant(volume) and not is_locked(volume)


def test_remote_copy_is_fetched_into_an_empty_directory(volume, tmp_path):
    url = f"file://{tmp_path}/store"
    RunDir.create(run_config(tmp_path / "run"), "hash").close()
    RemoteCopy(tmp_path / "run", Store(url)).copy()
    inode = volume.stat().st_ino
    fetch_run(url, [f"run.dir={volume}"])
    assert read_info(volume) == read_info(tmp_path / "run") and volume.stat().st_ino == inode


@pytest.fixture
def original(tmp_path):
    RunDir.create(run_config(tmp_path / "original"), "hash").close()
    (tmp_path / "original" / TRACKERS_FILE).write_text("{}")
    return tmp_path / "original"


def resume(path):
    RunDir.resume(path, run_config(path)).close()
    return read_info(path)


def test_copy_gets_its_own_tracker_id_once(original, tmp_path):
    copy = shutil.copytree(original, tmp_path / "copy")
    copy_id = resume(copy).copy_id
    assert copy_id not in ("", read_info(original).run_id)
    assert not (copy / TRACKERS_FILE).exists()
    (copy / TRACKERS_FILE).write_text("{}")
    assert resume(copy).copy_id == copy_id and (copy / TRACKERS_FILE).exists()
    assert resume(shutil.copytree(copy, tmp_path / "second")).copy_id != copy_id
    assert resume(original).copy_id == "" and (original / TRACKERS_FILE).exists()


@pytest.mark.parametrize("left_behind", ["nothing", "link", "another run"])
def test_moved_run_keeps_its_trackers(original, tmp_path, left_behind):
    moved = original.rename(tmp_path / "moved")
    if left_behind == "link":
        original.symlink_to(moved)
    if left_behind == "another run":
        RunDir.create(run_config(original), "hash").close()
    assert resume(moved).copy_id == "" and (moved / TRACKERS_FILE).exists()
