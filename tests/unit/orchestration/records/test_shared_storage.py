"""Faults of network file systems: directories that cannot be deleted, and missing locks."""

from __future__ import annotations

import errno
import fcntl
import os
from unittest.mock import patch

import pytest

from quorum.errors import DataError, ResourceError
from quorum.orchestration.records.checkpoint import checkpoint_of_step, checkpoint_steps, roll_back_checkpoints
from quorum.orchestration.records.run_dir import RunDir
from quorum.utils.storage import remove_directory
from tests.support.builders import run_config
from tests.support.checkpoints import checkpoints, save, state


def failing(module, name, number):
    return patch.object(module, name, side_effect=OSError(number, os.strerror(number)))


def open_file():
    """Make directories undeletable, as NFS does while another program reads one of their files."""
    return failing(os, "rmdir", errno.ENOTEMPTY)


def test_partly_deleted_checkpoint_is_unavailable_and_is_deleted_later(tmp_path, caplog):
    made = checkpoints(tmp_path, keep=1)
    save(made, 1)
    with open_file():
        save(made, 2)
    [warning] = caplog.messages
    assert "Cannot delete" in warning and "step-000001" in warning and "Directory not empty" in warning
    assert checkpoint_steps(tmp_path) == [2]
    with pytest.raises(DataError, match="Available steps: 2"):
        checkpoint_of_step(tmp_path, 1)
    save(made, 3)
    assert [path.name for path in (tmp_path / "checkpoints").iterdir() if path.is_dir()] == ["step-000003"]


def test_checkpoint_that_cannot_be_renamed_stays_complete_until_the_next_save(tmp_path):
    made = checkpoints(tmp_path, keep=1)
    save(made, 1)
    real_rename = os.rename

    def rename(source, target):
        if source.name == "step-000001":
            raise PermissionError(source)
        real_rename(source, target)

    with patch.object(os, "rename", rename):
        save(made, 2)
    assert checkpoint_of_step(tmp_path, 1)[1] == state(1)
    save(made, 3)
    assert checkpoint_steps(tmp_path) == [3]


def test_step_is_saved_again_although_its_earlier_checkpoints_cannot_be_deleted(tmp_path):
    made = checkpoints(tmp_path, keep=3)
    save(made, 1)
    save(made, 2)
    with open_file():
        roll_back_checkpoints(tmp_path, 1, branch=1)
        assert checkpoint_steps(tmp_path) == [1]
        checkpoints(tmp_path).save(state(2), {}, {})  # The driver is killed before completing this one.
        save(made, 2)
    assert checkpoint_of_step(tmp_path, 2)[1] == state(2)


def test_removal_frees_the_name_at_once_and_the_remains_at_the_next_call(tmp_path):
    model = tmp_path / "model[1]"
    model.mkdir()
    with open_file():
        remove_directory(model)
    assert not model.exists() and len(list(tmp_path.iterdir())) == 1
    remove_directory(model)
    assert list(tmp_path.iterdir()) == []


def test_removal_of_a_link_keeps_its_target(tmp_path):
    (tmp_path / "archive/weights").mkdir(parents=True)
    (tmp_path / "link").symlink_to("archive")
    remove_directory(tmp_path / "link")
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["archive", "weights"]


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.ENOLCK])
def test_storage_without_locks_names_the_mount_option(tmp_path, number):
    old = tmp_path / "old"
    RunDir.create(run_config(old)).close()
    for start in (lambda: RunDir.create(run_config(tmp_path / "new")), lambda: RunDir.resume(old, run_config(old))):
        with failing(fcntl, "flock", number), pytest.raises(ResourceError, match="the option `flock`") as caught:
            start()
        assert f"{tmp_path} cannot lock" in str(caught.value) and "writable" not in str(caught.value)
    assert list(tmp_path.iterdir()) == [old]
