"""Tests that learner checkpoints are written atomically and verified when read."""

import json

import pytest

from quorum.errors import LearnerError
from quorum.learner.checkpoint import (
    clear_staging,
    hash_file,
    publish_checkpoint,
    read_manifest,
    staging_directory,
    verify_share,
)

LAYOUT = {"num_ranks": 2, "zero_stage": 2}


def write(path, text="weights"):
    clear_staging(path)
    staged = staging_directory(path)
    (staged / "zero").mkdir()
    (staged / "zero" / "rank0.pt").write_text(text)
    (staged / "rng_0.pt").write_text("rng")
    hashes = {"rng_0.pt": hash_file(staged / "rng_0.pt")}
    return publish_checkpoint(path, hashes, LAYOUT)


def test_published_checkpoint_has_hashes_of_all_files(tmp_path):
    final = write(tmp_path)
    assert not staging_directory(tmp_path).exists()
    assert sorted(json.loads((final / "manifest.json").read_text())["files"]) == ["rng_0.pt", "zero/rank0.pt"]
    for rank in range(2):
        verify_share(tmp_path, read_manifest(tmp_path), rank, 2)


def test_a_second_save_replaces_the_first(tmp_path):
    write(tmp_path)
    assert (write(tmp_path, "newer") / "zero" / "rank0.pt").read_text() == "newer"


def test_a_damaged_or_missing_file_is_named(tmp_path):
    final = write(tmp_path)
    (final / "zero" / "rank0.pt").write_text("bad")
    with pytest.raises(LearnerError, match="rank0.pt is damaged"):
        verify_share(tmp_path, read_manifest(tmp_path), 0, 1)
    (final / "zero" / "rank0.pt").unlink()
    with pytest.raises(LearnerError, match="rank0.pt is missing"):
        verify_share(tmp_path, read_manifest(tmp_path), 0, 1)


def test_unfinished_checkpoint_is_rejected(tmp_path):
    clear_staging(tmp_path)
    with pytest.raises(LearnerError, match="no complete learner checkpoint"):
        read_manifest(tmp_path)
