"""Tests for saving run checkpoints atomically and in the background, pruning them and detecting damage."""

from __future__ import annotations

import json
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.schema import CheckpointSection
from quorum.errors import DataError, Interrupted, RankFailure, StorageError
from quorum.learner.checkpoint import MANIFEST
from quorum.orchestration.records.checkpoint import (
    Checkpoints,
    checkpoint_of_step,
    checkpoint_steps,
    latest_checkpoint,
    read_labels,
    rollback_steps,
)
from quorum.orchestration.records.evaluation_identity import record_evaluation_settings
from quorum.utils.signals import StopSignals
from tests.support.builders import make_prompt
from tests.support.checkpoints import ACCURACY, HEALTH, Learner, checkpoints, save, state


def kept(run: Path) -> list[str]:
    return sorted(path.name for path in (run / "checkpoints").iterdir() if path.is_dir())


def test_saved_checkpoint_is_read_back(tmp_path: Path) -> None:
    assert latest_checkpoint(tmp_path) is None
    save(checkpoints(tmp_path), 3)
    path, found = latest_checkpoint(tmp_path)  # type: ignore[misc]
    assert (path, found) == (tmp_path / "checkpoints" / "step-000003", state(3))
    assert read_labels(path) == {"p": "3"}
    assert checkpoint_of_step(tmp_path, 3) == (path, found)


def test_previous_checkpoint_stays_latest_until_the_new_one_is_complete(tmp_path: Path) -> None:
    learner = Learner()
    made = checkpoints(tmp_path, learner)
    save(made, 1)
    learner.is_done = False
    made.save(state(2), {}, {})
    made.poll()
    assert latest_checkpoint(tmp_path)[1].step == 1  # type: ignore[index]
    assert latest_checkpoint(tmp_path)[0].name == "step-000001"  # type: ignore[index]
    learner.is_done = True
    made.poll()
    assert latest_checkpoint(tmp_path)[1].step == 2  # type: ignore[index]


@pytest.mark.parametrize("error", [StorageError("disk full"), RankFailure("rank 1 died")])
def test_failed_save_raises_at_the_next_save_and_keeps_the_previous_checkpoint(
    tmp_path: Path, error: Exception
) -> None:
    learner = Learner()
    made = checkpoints(tmp_path, learner)
    save(made, 1)
    made.save(state(2), {}, {})
    learner.error = error
    with pytest.raises(type(error), match=str(error)):
        made.save(state(3), {}, {})
    assert latest_checkpoint(tmp_path)[1].step == 1  # type: ignore[index]


class FullDisk(Learner):
    """A fake learner that fails with a full disk, and records which checkpoint directories existed at that time."""

    def save(self, path: str, client_state: dict[str, Any]) -> Path:
        super().save(path, client_state)
        self.beside = kept(Path(path).parents[1])
        raise StorageError("disk full")


def test_partial_checkpoints_are_deleted_to_free_disk_space(tmp_path: Path) -> None:
    save(checkpoints(tmp_path), 1)
    checkpoints(tmp_path).save(state(2), {}, {})  # The driver is killed before completing this one.
    learner = FullDisk()
    with pytest.raises(StorageError, match="disk full"):
        checkpoints(tmp_path, learner).save(state(3), {}, {})
    assert learner.beside == [".step-000003.tmp", "step-000001"], "leftovers are deleted before writing"
    assert kept(tmp_path) == ["step-000001"]


def test_the_newest_and_the_best_are_kept(tmp_path: Path) -> None:
    made = checkpoints(tmp_path, keep=1, keep_best=2)
    for step, value in [(1, 0.5), (2, 0.9), (3, 0.7), (4, 0.6), (5, None)]:
        save(made, step, value)
    assert kept(tmp_path) == ["step-000002", "step-000003", "step-000005"]
    held = json.loads((tmp_path / "checkpoints" / "best").read_text())
    assert held == {"metric": HEALTH, "evaluation": "", "checkpoints": {"step-000002": 0.9, "step-000003": 0.7}}
    assert list(held["checkpoints"]) == ["step-000002", "step-000003"], "the best checkpoint is listed first"


def test_best_evaluation_triggers_a_checkpoint(tmp_path: Path) -> None:
    made = checkpoints(tmp_path, every_steps=10, keep_best=1)
    assert made.is_due(3, {HEALTH: 0.5})
    save(made, 3, 0.5)
    resumed = checkpoints(tmp_path, every_steps=10, keep_best=1)
    assert not resumed.is_due(4, {HEALTH: 0.5}), "the older one wins a tie"
    assert resumed.is_due(4, {HEALTH: 0.6})
    assert resumed.is_due(10, {}) and not resumed.is_due(11, {})
    assert not checkpoints(tmp_path, every_steps=0).is_due(4, {HEALTH: 0.9})


def test_best_ranking_restarts_only_when_the_evaluation_changes(tmp_path: Path) -> None:
    # Saved as by an older release, without an evaluation hash.
    save(checkpoints(tmp_path, keep=1, keep_best=1), 1, 0.9)
    for incarnation, number in enumerate([0, 0, 1]):
        record_evaluation_settings(tmp_path, incarnation, [make_prompt(number)], {})
        save(checkpoints(tmp_path, keep=1, keep_best=1), incarnation + 2, 0.5)
        assert kept(tmp_path) == ["step-000001", f"step-{incarnation + 2:06d}"]
    assert json.loads((tmp_path / "checkpoints" / "best").read_text())["others"] == ["step-000001"]


@pytest.mark.parametrize("name", ["state.json", "labels.json", "manifest.json", f"learner/{MANIFEST}"])
@pytest.mark.parametrize("place", [0, 7, -1])
def test_corrupt_or_missing_file_is_reported_with_its_name_and_a_fix(tmp_path: Path, name: str, place: int) -> None:
    save(checkpoints(tmp_path), 1)
    file = tmp_path / "checkpoints" / "step-000001" / name
    data = bytearray(file.read_bytes())
    data[place] ^= 1
    file.write_bytes(data)
    with pytest.raises(DataError, match=f"{file} .*older checkpoint"):
        latest_checkpoint(tmp_path)
    file.unlink()
    if name != "manifest.json":  # Checkpoints from older releases have no manifest.
        with pytest.raises(DataError, match=f"{file} "):
            latest_checkpoint(tmp_path)


def test_pending_checkpoint_is_completed_after_the_run_fails(tmp_path: Path) -> None:
    learner = Learner()
    made = checkpoints(tmp_path, learner)
    made.save(state(1), {}, {})
    learner.is_done = False
    made.finish_pending_after_failure(wait=False)  # The ranks died before hashing the files.
    assert latest_checkpoint(tmp_path) is None
    made.finish_pending_after_failure(wait=True)
    assert latest_checkpoint(tmp_path)[1] == state(1)  # type: ignore[index]
    made.save(state(2), {}, {})
    learner.error = RankFailure("dead too")
    made.finish_pending_after_failure(wait=True)  # Raises nothing, because the caller reports the original failure.
    assert latest_checkpoint(tmp_path)[1] == state(1)  # type: ignore[index]


def test_protected_checkpoint_survives_pruning(tmp_path: Path) -> None:
    made = checkpoints(tmp_path, keep=1)
    save(made, 1)
    made.protect_from_pruning(1)
    for step in (2, 3):
        save(made, step)
    assert kept(tmp_path) == ["step-000001", "step-000003"]


class InterruptedLearner(Learner):
    """A fake learner that receives Ctrl-C twice while it writes."""

    num_saves = 0

    def save(self, path: str, client_state: dict[str, Any]) -> Path:
        self.num_saves += 1
        for _ in range(2):
            signal.raise_signal(signal.SIGINT)
        if self.error is not None:
            raise self.error
        return super().save(path, client_state)


def test_a_second_ctrl_c_waits_until_the_ranks_have_written(tmp_path: Path) -> None:
    learner = InterruptedLearner()
    made = checkpoints(tmp_path, learner)
    with StopSignals() as signals, signals.deferred():
        with pytest.raises(Interrupted):
            made.save(state(1), {}, {})
        with signals.ignored():
            save(made, 1)  # Every interrupted run saves once more.
    assert latest_checkpoint(tmp_path)[1] == state(1)  # type: ignore[index]
    assert learner.num_saves == 1, "the run reuses the checkpoint that was being written"


def test_missing_checkpoint_error_lists_the_available_steps(tmp_path: Path) -> None:
    made = checkpoints(tmp_path, keep=2)
    for step in (1, 2, 3):
        save(made, step)
    with pytest.raises(DataError, match="2, 3"):
        checkpoint_of_step(tmp_path, 1)


def test_accuracy_ranks_checkpoints_only_when_it_is_the_best_metric(tmp_path: Path) -> None:
    values = {HEALTH: 0.4, ACCURACY: 0.9}
    made = checkpoints(tmp_path, keep_best=1)
    made.save(state(1), {}, values)
    made.finish_pending()
    assert not made.is_due(2, {HEALTH: 0.3, ACCURACY: 1.0})
    named = checkpoints(tmp_path, keep_best=1, best_metric=ACCURACY)
    assert named.is_due(2, {HEALTH: 0.3, ACCURACY: 0.1}), "values of another metric are not compared"


def test_spare_checkpoint_displaces_no_other_and_is_no_rollback_target(tmp_path: Path) -> None:
    made = checkpoints(tmp_path, keep=1)
    save(made, 1)
    for step in (2, 3):
        made.save(replace(state(step), is_spare=True), {}, {})
        made.finish_pending()
    assert (checkpoint_steps(tmp_path), rollback_steps(tmp_path)) == ([1, 3], [1])
    save(made, 4)
    assert checkpoint_steps(tmp_path) == [4]


def test_checkpoint_is_overdue_if_the_next_step_would_end_after_the_interval(tmp_path: Path) -> None:
    hourly = checkpoints(tmp_path)
    assert hourly.is_overdue(3601) and not hourly.is_overdue(1800)
    assert not checkpoints(tmp_path, every_minutes=0).is_overdue(3601)


@pytest.mark.parametrize("is_written", [False, True])
def test_checkpoint_is_ranked_by_scores_that_arrive_after_its_save(tmp_path: Path, is_written: bool) -> None:
    made = checkpoints(tmp_path, keep=1, keep_best=1)
    save(made, 1, 0.5)
    made.save(state(2), {}, {})
    if is_written:
        made.finish_pending()
    assert made.rank_pending(2, {HEALTH: 0.9}) != is_written
    save(made, 2, 0.9 if is_written else None)
    assert checkpoint_steps(tmp_path) == [2]
    save(made, 3)
    assert checkpoint_steps(tmp_path) == [2, 3]


def test_checkpoint_is_published_even_if_an_earlier_model_cannot_be_written(tmp_path):
    def fail(step):
        raise StorageError("The disk is full.")

    made = Checkpoints(tmp_path, CheckpointSection(), None, fail)
    made.save(state(2), {}, {})
    with pytest.raises(StorageError):
        made.finish_pending()
    assert latest_checkpoint(tmp_path)[1] == state(2)
