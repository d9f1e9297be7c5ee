"""Saving, pruning and reading a run's checkpoints.

A checkpoint is written to a temporary directory, hashed, fsynced and renamed. Old checkpoints are deleted only after
that. The file `checkpoints/latest` holds the name of the newest complete checkpoint.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from quorum.configs.schema import CheckpointSection
from quorum.errors import DataError, QuorumError
from quorum.learner.checkpoint import DIRECTORY, MANIFEST, OLDER, hash_file
from quorum.learner.rank_group import LearnerRanks, PendingSave
from quorum.signals import signals_postponed
from quorum.storage import fsync_dir, storage_errors, write_atomic

from .jsonl import as_fields
from .run_dir import current_evaluation_hash

FILE_NAME = "best"
STATE_FILE = "state.json"
LABELS_FILE = "labels.json"
HASHED = (STATE_FILE, LABELS_FILE, f"{DIRECTORY}/{MANIFEST}")
"""The files whose hashes are recorded in a checkpoint's manifest.

The learner's weights are covered indirectly: the learner has a separate manifest, which is one of these files.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopState:
    """The state of the training loop that a checkpoint stores, in addition to the learner's state, to resume a run."""

    step: int
    """Number of completed steps, which is also the index of the next step."""
    next_group_id: int
    """Lowest ID of a group that has not yet been trained on or dropped."""
    version: int
    branch: int
    num_empty_steps: int
    """Number of consecutive steps that had no group to train on."""
    num_updates: int
    identity_hash: str
    """Hash of the settings that determine the run's results. It detects incompatible changes on resume."""
    alarms: tuple[str, ...] = ()
    """Names of the metrics whose alarm is active. They are saved so that a resume does not raise the alarms again."""
    first_gaps: tuple[float, ...] = ()
    """The earliest measurements of the mismatch between the learner's and the samplers' log-probabilities.

    They are the baseline for the alarm that fires when the mismatch grows.
    """
    ended_ahead: tuple[int, ...] = ()
    """The IDs above `next_group_id` whose groups have already been trained on or dropped.

    Groups are used out of order only with `rollout.carried_groups`.
    """


def _read_state(checkpoint: Path) -> LoopState:
    """Read the loop state from a checkpoint. Raises OSError, ValueError or TypeError if it is missing or malformed."""
    return LoopState(**as_fields(json.loads((checkpoint / STATE_FILE).read_text(encoding="utf-8"))))


@dataclass(frozen=True, slots=True)
class _PendingCheckpoint:
    """A pending checkpoint, whose files have been written but not yet hashed and moved to their final path."""

    saving: PendingSave | None
    """Handle for the learner's save operation, or None if the run has no learner."""
    final: Path
    value: float | None
    """The checkpoint's value of `checkpoint.best_metric`, or None if it was not evaluated."""

    @property
    def staging_path(self) -> Path:
        return self.final.with_name(f".{self.final.name}.tmp")


class Checkpoints:
    """Saves a run's checkpoints, one at a time, and deletes old ones.

    Training waits only while the learner ranks write their files. The ranks hash and fsync the files in the background.
    `poll`, `finish_pending` or the next `save` then completes the checkpoint and points `checkpoints/latest` at it.
    """

    def __init__(self, run_path: Path, section: CheckpointSection, learner: LearnerRanks | None) -> None:
        self._folder, self._section, self._learner = run_path / "checkpoints", section, learner
        self._best = _BestCheckpoints(self._folder, section, current_evaluation_hash(run_path, section.best_metric))
        self._pending: _PendingCheckpoint | None = None
        self._protected: set[str] = set()

    def protect_from_pruning(self, step: int) -> None:
        """Keep the checkpoint of `step` when old checkpoints are deleted, for as long as this object exists."""
        self._protected.add(f"step-{step:06d}")

    def is_due(self, step: int, values: Mapping[str, float]) -> bool:
        """Return whether to save a checkpoint once `step` steps are complete.

        A checkpoint is due at the configured interval. It is also due if the evaluation metrics in `values` would place
        it among the `checkpoint.keep_best` best checkpoints.
        """
        if self._section.every_steps and step % self._section.every_steps == 0:
            return True
        return self._best.is_among(values.get(self._section.best_metric))

    def save(self, state: LoopState, labels: Mapping[str, Any], values: Mapping[str, float]) -> None:
        """Start saving a checkpoint of the learner, the loop state and the label history.

        The checkpoint is not yet valid when this call returns, because the learner ranks still hash its files in the
        background. A later call of `poll` or `finish_pending` completes it. Until then, a resume uses the previous
        checkpoint.

        Args:
            state: the loop state after `state.step` steps.
            labels: the label history of every prompt, from `LabelHistory.state`.
            values: this step's evaluation metrics, which are used to track the best checkpoints.

        Raises:
            StorageError, LearnerError: this checkpoint could not be written, or the previous one could not be
                completed.
        """
        self.finish_pending()
        final = self._folder / f"step-{state.step:06d}"
        if final.exists() and _latest_name(self._folder) == final.name:
            self._best.note(final.name, values.get(self._section.best_metric))
            return
        # Free the disk space of partial checkpoints that a killed driver left behind.
        for leftover in self._folder.glob(".step-*.tmp"):
            shutil.rmtree(leftover, ignore_errors=True)
        staging_path = final.with_name(f".{final.name}.tmp")
        # Defer stop signals until the ranks have finished writing.
        with signals_postponed(), _removed_on_failure(staging_path):
            with storage_errors(staging_path):
                staging_path.mkdir(parents=True)
            write_atomic(staging_path / STATE_FILE, json.dumps(asdict(state), indent=2) + "\n")
            write_atomic(staging_path / LABELS_FILE, json.dumps(labels) + "\n")
            saving = None
            if self._learner is not None:
                saving = self._learner.save(str(staging_path), {"step": state.step, "version": state.version})
            self._pending = _PendingCheckpoint(saving, final, values.get(self._section.best_metric))

    def poll(self) -> None:
        """Complete the pending checkpoint if the ranks have finished hashing it.

        Raises StorageError or LearnerError if the checkpoint cannot be completed.
        """
        saving = None if self._pending is None else self._pending.saving
        if self._learner is None or saving is None or self._learner.has_hashed(saving):
            self.finish_pending()

    def finish_pending_after_failure(self, *, wait: bool) -> None:
        """Try to complete a partly saved checkpoint after the run has failed. Further errors are ignored.

        With `wait`, the call waits for the learner ranks to finish hashing the files. Set it only if the ranks are
        alive.
        """
        with contextlib.suppress(QuorumError):  # The caller reports the original failure instead.
            self.finish_pending() if wait else self.poll()

    def finish_pending(self) -> None:
        """Wait for the pending checkpoint, if any, move it to its final path and delete old checkpoints.

        Raises:
            StorageError, LearnerError: the checkpoint could not be completed. The previous one remains valid.
        """
        if self._pending is None:
            return
        made, self._pending = self._pending, None
        with _removed_on_failure(made.staging_path):
            if self._learner is not None and made.saving is not None:
                self._learner.finish_save(made.saving)
            hashes = {
                name: hash_file(made.staging_path / name) for name in HASHED if (made.staging_path / name).exists()
            }
            write_atomic(made.staging_path / MANIFEST, json.dumps(hashes, indent=1) + "\n")
            with storage_errors(made.final):
                # A crash after the rename, but before `latest` was updated, may have left a directory here.
                shutil.rmtree(made.final, ignore_errors=True)
                os.replace(made.staging_path, made.final)
                fsync_dir(self._folder)
        self._best.note(made.final.name, made.value)
        write_atomic(self._folder / "latest", made.final.name + "\n")
        self._prune()

    def _prune(self) -> None:
        """Delete all checkpoints except the most recent ones, the best ones and those protected from pruning.

        The file `checkpoints/latest` names the checkpoint from which the run would resume. Checkpoints of later steps
        are leftovers and are always deleted.
        """
        latest = _latest_name(self._folder) or ""
        with storage_errors(self._folder):
            whole = sorted(path.name for path in self._folder.glob("step-*"))
            past = [name for name in whole if name <= latest]
            best = self._best.names() if self._section.keep_best else []
            for name in set(whole) - set(past[-self._section.keep :]) - (set(past) & {*best, *self._protected}):
                shutil.rmtree(self._folder / name)


@contextlib.contextmanager
def _removed_on_failure(staging_path: Path) -> Iterator[None]:
    """Delete the partial checkpoint if the enclosed block fails, so that it does not keep a disk full."""
    try:
        yield
    except BaseException:
        shutil.rmtree(staging_path, ignore_errors=True)
        raise


def latest_checkpoint(run_path: Path) -> tuple[Path, LoopState] | None:
    """Return the path and loop state of the newest complete checkpoint, or None if the run has none.

    Raises:
        DataError: the checkpoint named by `checkpoints/latest` is missing or damaged.
    """
    name = _latest_name(run_path / "checkpoints")
    return None if name is None else read_checkpoint(run_path, name)


def checkpoint_of_step(run_path: Path, step: int) -> tuple[Path, LoopState]:
    """Return the path and loop state of the checkpoint saved after `step` steps.

    Raises:
        DataError: the checkpoint is missing or damaged. If it is missing, the message lists the available ones.
    """
    kept = _by_step(run_path / "checkpoints")
    if step not in kept:
        held = ", ".join(map(str, kept)) or "none"
        raise DataError(
            f"Run {run_path} has no checkpoint after {step} steps. Available steps: {held}. Raise checkpoint.keep to "
            "retain more checkpoints in future runs."
        )
    return read_checkpoint(run_path, kept[step].name)


def read_checkpoint(run_path: Path, name: str) -> tuple[Path, LoopState]:
    """Verify the checkpoint `name` against its manifest and return its path and loop state.

    The learner's files are not verified here, because the ranks verify them when loading.

    Raises:
        DataError: a file is missing or damaged. The message names the file.
    """
    path = run_path / "checkpoints" / name
    try:
        state = _read_state(path)
    except (OSError, ValueError, TypeError) as exc:
        raise DataError(f"Checkpoint file {path / STATE_FILE} is not readable ({exc}). {OLDER}") from exc
    _verify(path)
    return path, state


def checkpoint_steps(run_path: Path) -> list[int]:
    """Return the step of each of the run's checkpoints, in ascending order.

    Leftover checkpoints that are newer than the one named in the file `checkpoints/latest` are omitted.
    """
    folder = run_path / "checkpoints"
    latest = _latest_name(folder) or ""
    return [step for step, path in _by_step(folder).items() if path.name <= latest]


def _by_step(folder: Path) -> dict[int, Path]:
    """Return the checkpoint directories in `folder`, keyed by step count in ascending order."""
    return {int(path.name.removeprefix("step-")): path for path in sorted(folder.glob("step-*"))}


def roll_back_checkpoints(run_path: Path, step: int, branch: int) -> None:
    """Roll the checkpoint directory back, so that the run resumes from `step`. Step 0 stands for the base model.

    `branch` is the number of rollbacks, including this one. Checkpoints of later steps are deleted, except those that
    the run has saved since this rollback. It is therefore safe to call the function again, for example after a crash
    interrupted it.

    Raises:
        DataError: the newest checkpoint is unreadable or the target is missing. Nothing is deleted in that case.
        StorageError: the checkpoint directory could not be modified.
    """
    folder = run_path / "checkpoints"
    found = latest_checkpoint(run_path)
    if found is not None and found[1].branch >= branch:
        return
    # Otherwise `latest` was already moved back, possibly by the user to an older checkpoint.
    if found is not None and found[1].step > step:
        if step:
            checkpoint_of_step(run_path, step)
            write_atomic(folder / "latest", f"step-{step:06d}\n")
        else:
            with storage_errors(folder):
                (folder / "latest").unlink()
                fsync_dir(folder)
    with storage_errors(folder):
        for done, path in _by_step(folder).items():
            if done > step and _is_from_older_branch(path, branch):
                shutil.rmtree(path)


def _is_from_older_branch(checkpoint: Path, branch: int) -> bool:
    """Return whether a checkpoint was saved before rollback number `branch`, or is already partly deleted."""
    try:
        return _read_state(checkpoint).branch < branch
    except (FileNotFoundError, ValueError, TypeError):
        return True


def read_labels(checkpoint: Path) -> dict[str, Any]:
    """Read the label history from a checkpoint. It is empty for checkpoints from releases that did not save it."""
    path = checkpoint / LABELS_FILE
    try:
        return dict(json.loads(path.read_text(encoding="utf-8"))) if path.exists() else {}
    except (OSError, ValueError) as exc:
        raise DataError(f"Checkpoint file {path} is not readable ({exc}). {OLDER}") from exc


def _latest_name(folder: Path) -> str | None:
    """Return the checkpoint name stored in the file `latest`, or None if that file does not exist."""
    pointer = folder / "latest"
    return pointer.read_text(encoding="utf-8").strip() if pointer.exists() else None


def _verify(checkpoint: Path) -> None:
    """Check a checkpoint's files against its manifest, and raise DataError if one is missing or damaged.

    Checkpoints from older releases have no manifest and are not checked.
    """
    manifest = checkpoint / MANIFEST
    if not manifest.exists():
        return
    try:
        hashes = dict(json.loads(manifest.read_bytes()))
    except (ValueError, TypeError) as error:
        raise DataError(f"Checkpoint file {manifest} is damaged ({error}). {OLDER}") from error
    for name in HASHED:
        file = checkpoint / name
        if name in hashes and not file.is_file():
            raise DataError(f"Checkpoint file {file} is missing. {OLDER}")
        if file.is_file() and hash_file(file) != hashes.get(name):
            raise DataError(
                f"Checkpoint file {file} or {manifest} is damaged: the file's hash does not match the manifest. {OLDER}"
            )


class _BestCheckpoints:
    """Tracks the checkpoints with the highest `checkpoint.best_metric` and records them in `checkpoints/best`."""

    def __init__(self, folder: Path, section: CheckpointSection, evaluation: str) -> None:
        """Load the ranking from `checkpoints/best`, if that file exists.

        `evaluation` is a hash of the evaluation prompts and settings. If the hash or the metric has changed, the old
        scores are not comparable. Their checkpoints are then kept, and a new ranking starts.

        Raises:
            DataError: the file is not readable.
        """
        self._folder, self._count = folder, section.keep_best
        self._measure = {"metric": section.best_metric, "evaluation": evaluation}
        self._values: dict[str, float] = {}
        """Metric values keyed by checkpoint name, highest first."""
        self._others: list[str] = []
        path = folder / FILE_NAME
        if not path.exists():
            return
        try:
            held = json.loads(path.read_text(encoding="utf-8"))
            values = {str(name): float(value) for name, value in held["checkpoints"].items()}
            others = [str(name) for name in held.get("others", ())]
            is_alike = {"metric": held["metric"], "evaluation": held.get("evaluation") or evaluation} == self._measure
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as exc:
            raise DataError(
                f"{path} is not readable ({exc}). Delete it to resume. The best checkpoint will then be chosen among "
                "new checkpoints only."
            ) from exc
        self._values, self._others = (values, others) if is_alike else ({}, [*others, *values])

    def names(self) -> list[str]:
        """Return the names of the tracked checkpoints that still exist, and forget the others."""
        self._values = {name: value for name, value in self._values.items() if (self._folder / name).is_dir()}
        self._others = [name for name in self._others if (self._folder / name).is_dir()]
        return [*self._values, *self._others]

    def is_among(self, value: float | None) -> bool:
        """Return whether a new checkpoint with this metric value would rank among the best.

        In a tie, the older checkpoint ranks higher.
        """
        self.names()
        return value is not None and sum(held >= value for held in self._values.values()) < self._count

    def note(self, name: str, value: float | None) -> None:
        """Add or update a checkpoint's metric value and save the ranking. Raises StorageError if the write fails."""
        if not self._count or value is None:
            return
        self.names()
        every = {**self._values, name: value}
        self._values = {one: every[one] for one in sorted(every, key=lambda one: (-every[one], one))[: self._count]}
        record = {**self._measure, "checkpoints": self._values} | ({"others": self._others} if self._others else {})
        write_atomic(self._folder / FILE_NAME, json.dumps(record) + "\n")
