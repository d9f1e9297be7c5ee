"""Saving, pruning and reading a run's checkpoints.

A checkpoint is written to a temporary directory, hashed, fsynced and renamed. Old checkpoints are deleted only after
that. The file `checkpoints/latest` holds the name of the checkpoint to resume from. Without that file, the newest
complete checkpoint is used.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from quorum.configs.schema import CheckpointSection
from quorum.errors import DataError, QuorumError
from quorum.learner.checkpoint import DIRECTORY, MANIFEST, OLDER, hash_file
from quorum.learner.rank_group import LearnerRanks, PendingSave
from quorum.types import Role
from quorum.utils.signals import signals_postponed
from quorum.utils.storage import cleaning_up, fsync_dir, remove_directory, storage_errors, write_atomic
from quorum.utils.terminal import counted

from .checkpoint_files import STATE_FILE, has_all_files, is_being_read
from .evaluation_identity import current_evaluation_hash
from .fetch_record import read_fetch_record
from .jsonl import as_fields
from .retired import read_retired, reinstate, retire
from .rollbacks import Rollbacks
from .route_files import RouteFiles

FILE_NAME = "best"
LABELS_FILE = "labels.json"
HASHED = (STATE_FILE, LABELS_FILE, f"{DIRECTORY}/{MANIFEST}")
"""The checkpoint files whose hashes are stored in the checkpoint's manifest, so that damage can be detected.

The weight files are not listed. Their hashes are in the learner's own manifest, which is listed.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopState:
    """The training loop's counters and other state, which a checkpoint stores so that the run can resume."""

    step: int
    """Number of completed steps, which is also the index of the next step."""
    next_group_id: int
    """The ID of the first rollout group (one prompt's completions) that has been neither trained on nor dropped."""
    version: int
    branch: int
    num_empty_steps: int
    """The number of consecutive steps that had no completions to train on."""
    num_updates: int
    identity_hash: str
    """Hash of the settings that determine the run's results. It detects incompatible changes on resume."""
    alarms: tuple[str, ...] = ()
    """The names of the metrics with an active alarm. They are saved so that a resumed run does not warn twice."""
    first_gaps: tuple[float, ...] = ()
    """The earliest measurements of the mismatch between the learner's and the samplers' log-probabilities.

    They are the baseline for the alarm that fires when the mismatch grows.
    """
    ended_ahead: tuple[int, ...] = ()
    """The IDs of rollout groups (one prompt's completions each) that were trained on or dropped out of order.

    All of them are higher than `next_group_id`. The tuple is empty unless `rollout.carried_groups` is set.
    """
    label_schedule: tuple[int, ...] = ()
    """The fields of a `LabelSchedule`. The tuple is empty until a resume changes the batch size."""
    is_spare: bool = False
    """Whether only the clock caused this checkpoint, in a run that can roll back. It serves only to resume."""


def _read_state(checkpoint: Path) -> LoopState:
    return LoopState(**as_fields(json.loads((checkpoint / STATE_FILE).read_text(encoding="utf-8"))))


@dataclass(frozen=True, slots=True)
class _PendingCheckpoint:
    """A pending checkpoint, whose files have not yet been written, hashed and moved to their final path."""

    saving: PendingSave | None
    """Handle for the learner's save operation, or None if the run has no learner."""
    final: Path
    state: LoopState
    value: float | None
    """The checkpoint's value of `checkpoint.best_metric`, or None if it was not evaluated."""

    @property
    def staging_path(self) -> Path:
        return self.final.with_name(f".{self.final.name}.tmp")


class Checkpoints:
    """Saves a run's checkpoints, one at a time, and deletes old ones.

    The learner ranks copy their state and write the files in the background. Only the next update waits for the copy.
    `poll`, `finish_pending` or the next `save` then completes the checkpoint and points `checkpoints/latest` at it.
    """

    def __init__(
        self,
        run_path: Path,
        section: CheckpointSection,
        learner: LearnerRanks | None,
        before_completion: Callable[[int], None] = lambda step: None,
    ) -> None:
        """Prepare to save. `before_completion` is called with a checkpoint's step before a resume can use it."""
        self._before_completion = before_completion
        self._saved_at = time.monotonic()
        self._folder, self._section, self._learner = run_path / "checkpoints", section, learner
        self._best = _BestCheckpoints(self._folder, section, current_evaluation_hash(run_path, section.best_metric))
        self._pending: _PendingCheckpoint | None = None
        self._protected: set[str] = set()
        self._routes = RouteFiles(run_path)

    def protect_from_pruning(self, step: int) -> None:
        """Exempt the checkpoint of `step` from the deletion of old checkpoints, while this object exists."""
        self._protected.add(f"step-{step:06d}")

    def is_due(self, step: int, values: Mapping[str, float]) -> bool:
        """Return whether to save a checkpoint once `step` steps are complete.

        A checkpoint is due at the configured interval. It is also due if the evaluation metrics in `values` would place
        it among the `checkpoint.keep_best` best checkpoints.
        """
        if self._section.every_steps and step % self._section.every_steps == 0:
            return True
        return self.is_among_best(values)

    def is_overdue(self, next_seconds: float) -> bool:
        """Return whether the last checkpoint would be older than `checkpoint.every_minutes` after `next_seconds`."""
        age = time.monotonic() + next_seconds - self._saved_at
        return 0 < 60 * self._section.every_minutes < age

    def is_among_best(self, values: Mapping[str, float]) -> bool:
        """Return whether a checkpoint with these evaluation metrics would be one of the `checkpoint.keep_best` best."""
        return self._best.is_among(values.get(self._section.best_metric))

    def save(self, state: LoopState, labels: Mapping[str, Any], values: Mapping[str, float]) -> None:
        """Start saving a checkpoint of the learner, the loop state and the label history.

        The checkpoint is not yet valid when this call returns, because the learner ranks still write its files in the
        background. A later call of `poll` or `finish_pending` completes it. Until then, a resume uses the previous
        checkpoint. If the step already has a checkpoint, the call only ranks it by `values`.

        Args:
            state: the loop state after `state.step` steps.
            labels: the label history of every prompt, from `LabelHistory.state`.
            values: this step's evaluation metrics, which are used to track the best checkpoints.

        Raises:
            StorageError, LearnerError: this checkpoint could not be written, or the previous one could not be
                completed.
        """
        final, value = self._folder / f"step-{state.step:06d}", values.get(self._section.best_metric)
        self.finish_pending()
        if final.exists() and latest_name(self._folder.parent) == final.name:
            self._best.note(final.name, value)
            if value is not None:
                self._prune()
            return
        # Free the disk space of partial checkpoints that a killed driver or a failed deletion left behind.
        for leftover in self._folder.glob(".step-*.tmp"):
            shutil.rmtree(leftover, ignore_errors=True)
        staging_path = final.with_name(f".{final.name}.tmp")
        # Defer stop signals until the ranks have captured their state.
        with signals_postponed(), _removed_on_failure(staging_path):
            with storage_errors(staging_path):
                remove_directory(staging_path)
                self._folder.mkdir(exist_ok=True)  # A run directory that has vanished must not reappear.
                staging_path.mkdir()
            write_atomic(staging_path / STATE_FILE, json.dumps(asdict(state), indent=2) + "\n")
            write_atomic(staging_path / LABELS_FILE, json.dumps(labels) + "\n")
            saving = None
            if self._learner is not None:
                saving = self._learner.save(str(staging_path), {"step": state.step, "version": state.version})
            self._pending = _PendingCheckpoint(saving, final, state, value)
        self._saved_at = time.monotonic()

    def rank_pending(self, step: int, values: Mapping[str, float]) -> bool:
        """Rank the checkpoint of `step` by `values`, if it is still being written. Return whether it is."""
        if self._pending is None or self._pending.state.step != step:
            return False
        self._pending = replace(self._pending, value=values.get(self._section.best_metric))
        return True

    def poll(self) -> None:
        """Finish the checkpoint that is being saved, if the learner ranks are done writing its files. Otherwise return.

        Raise StorageError or LearnerError if the checkpoint cannot be completed.
        """
        saving = None if self._pending is None else self._pending.saving
        if self._learner is None or saving is None or self._learner.has_written(saving):
            self.finish_pending()

    def finish_pending_after_failure(self, *, wait: bool) -> None:
        """Try to complete a partly saved checkpoint after the run has failed. Further errors are ignored.

        With `wait`, the call waits for the learner ranks to finish writing the files. Set it only if the ranks are
        alive.
        """
        with contextlib.suppress(QuorumError):  # The caller reports the original failure instead.
            self.finish_pending() if wait else self.poll()

    def finish_pending(self) -> None:
        """Wait for the pending checkpoint, if any, move it to its final path and delete old checkpoints and routes.

        Raises:
            StorageError, LearnerError: the checkpoint could not be completed. The previous one remains valid.
        """
        if self._pending is None:
            return
        made, self._pending = self._pending, None
        with _removed_on_failure(made.staging_path):
            if self._learner is not None and made.saving is not None:
                self._learner.finish_save(made.saving)
        try:
            self._before_completion(made.state.step)
        finally:  # A model that cannot be written must not cost the checkpoint.
            self._publish(made)

    def _publish(self, made: _PendingCheckpoint) -> None:
        """Make a checkpoint whose files are written the latest one."""
        with _removed_on_failure(made.staging_path):
            hashes = {
                name: hash_file(made.staging_path / name) for name in HASHED if (made.staging_path / name).exists()
            }
            write_atomic(made.staging_path / MANIFEST, json.dumps(hashes, indent=1) + "\n")
            reinstate(self._folder.parent, [made.final])
            with storage_errors(made.final):
                # A crash after the rename, but before `latest` was updated, may have left a directory here.
                remove_directory(made.final)
                os.replace(made.staging_path, made.final)
                fsync_dir(self._folder)
        self._best.note(made.final.name, made.value)
        write_atomic(self._folder / "latest", made.final.name + "\n")
        self._prune()
        self._routes.prune(made.state.branch, made.state.next_group_id, made.state.ended_ahead)

    def _prune(self) -> None:
        """Delete all checkpoints except the most recent ones, the best ones and those protected from pruning.

        The file `checkpoints/latest` names the checkpoint from which the run would resume. Checkpoints of later steps
        are leftovers and are deleted. A checkpoint that is being exported, or whose deletion fails, is deleted at the
        next save. A spare checkpoint displaces no other, and stays only while it is the latest.
        """
        latest = _pointer(self._folder)
        with storage_errors(self._folder):
            run = self._folder.parent
            saved = sorted({*_left_in_store(run), *(path.name for path in _by_step(self._folder).values())})
            past = [name for name in saved if name <= latest]
            best = self._best.names() if self._section.keep_best else []
            regular = [name for name in past if not _is_spare(self._folder / name)]
            kept = {latest, *regular[-self._section.keep :], *(set(past) & {*best, *self._protected})}
            replaced = [self._folder / name for name in saved if name not in kept]
            unread = [path for path in replaced if not is_being_read(path)]
            retire(run, unread)
            for path in unread:
                with cleaning_up(path):
                    remove_directory(path)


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
        DataError: the checkpoint named by `checkpoints/latest` is missing or damaged. It is also raised if that file
            is missing and all checkpoints are damaged.
    """
    name = latest_name(run_path)
    return read_checkpoint(run_path, name) if name else None


def latest_name(run_path: Path) -> str:
    """Return the name of the checkpoint from which the run would resume, or "" if it has none.

    Without `checkpoints/latest`, this is the newest complete checkpoint that no rollback has discarded. If all are
    damaged, it is the newest of those, so that a resume reports the damage instead of starting from the base model.
    """
    folder = run_path / "checkpoints"
    if name := _pointer(folder):
        return name
    rollbacks, damaged = Rollbacks(run_path), []
    for step, path in reversed(_by_step(folder).items()):
        if not rollbacks.keep(step, _branch_of(path), Role.EVAL):
            continue
        if _is_complete(path):
            return path.name
        damaged.append(path.name)
    return max(damaged, default="")


def _is_complete(checkpoint: Path) -> bool:
    try:
        read_checkpoint(checkpoint.parents[1], checkpoint.name)
    except DataError:
        return False
    return has_all_files(checkpoint)


def checkpoint_of_step(run_path: Path, step: int) -> tuple[Path, LoopState]:
    """Return the path and loop state of the checkpoint saved after `step` steps.

    Raises:
        DataError: the checkpoint is missing or damaged. If it is missing, the message lists the available ones.
    """
    kept = _by_step(run_path / "checkpoints")
    if step not in kept:
        held = ", ".join(map(str, kept)) or "none"
        advice = "Raise checkpoint.keep to retain more checkpoints in future runs."
        if (name := f"step-{step:06d}") in _left_in_store(run_path):
            advice = f"A resume left it in the remote copy. Copy checkpoints/{name} from there into the run."
        raise DataError(
            f"Run {run_path} has no checkpoint after {counted(step, 'step')}. Available steps: {held}. {advice}"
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
    latest = latest_name(run_path)
    return [step for step, path in _by_step(run_path / "checkpoints").items() if path.name <= latest]


def rollback_steps(run_path: Path) -> list[int]:
    """Return the steps of the checkpoints to which the guard may roll back. The clock has no influence on them."""
    folder = run_path / "checkpoints"
    return [step for step in checkpoint_steps(run_path) if not _is_spare(folder / f"step-{step:06d}")]


def _is_spare(checkpoint: Path) -> bool:
    try:
        return _read_state(checkpoint).is_spare
    except (FileNotFoundError, ValueError, TypeError):  # A resume reports the damage.
        return False


def _left_in_store(run_path: Path) -> list[str]:
    """Return the checkpoints that a resume did not download, and that the run has not pruned since."""
    retired = read_retired(run_path)
    names = (f"step-{step:06d}" for step in read_fetch_record(run_path).steps_left_in_store)
    return [name for name in names if f"checkpoints/{name}" not in retired]


def _by_step(folder: Path) -> dict[int, Path]:
    """Return the checkpoints in step order. Other entries, such as a user's `step-000100.bak`, are left out."""
    numbers = {path: path.name.removeprefix("step-") for path in sorted(folder.glob("step-??????*"))}
    return {int(number): path for path, number in numbers.items() if number.isdecimal()}


def roll_back_checkpoints(run_path: Path, step: int, branch: int) -> None:
    """Delete the checkpoints after `step`, so that the run resumes from that step. Step 0 means the base model.

    `branch` is the run's number of rollbacks, including this one. Checkpoints that were saved after this rollback are
    kept, so it is safe to repeat the call after a crash.

    Raise DataError, without deleting anything, if the newest checkpoint is unreadable or the one of `step` is missing.
    Raise StorageError if the directory cannot be changed.
    """
    folder = run_path / "checkpoints"
    found = latest_checkpoint(run_path)
    is_older = found is not None and found[1].branch < branch
    if _pointer(folder) and not is_older:
        return
    # Otherwise `latest` was already moved back, possibly by the user to an older checkpoint.
    if found is not None and is_older and found[1].step > step:
        if step:
            checkpoint_of_step(run_path, step)
            write_atomic(folder / "latest", f"step-{step:06d}\n")
        else:
            with storage_errors(folder):
                (folder / "latest").unlink(missing_ok=True)
                fsync_dir(folder)
    with storage_errors(folder):
        discarded = [path for done, path in _by_step(folder).items() if done > step and _branch_of(path) < branch]
        retire(run_path, discarded)
        for path in discarded:
            remove_directory(path)


def _branch_of(checkpoint: Path) -> int:
    """Return the number of rollbacks before a checkpoint was saved, or 0 if its state is missing or damaged."""
    try:
        return _read_state(checkpoint).branch
    except (FileNotFoundError, ValueError, TypeError):
        return 0


def read_labels(checkpoint: Path) -> dict[str, Any]:
    """Read each prompt's earlier pseudo-labels and votes from a checkpoint, keyed by prompt ID.

    The result is empty for a checkpoint without this file.
    """
    path = checkpoint / LABELS_FILE
    try:
        return dict(json.loads(path.read_text(encoding="utf-8"))) if path.exists() else {}
    except (OSError, ValueError) as exc:
        raise DataError(f"Checkpoint file {path} is not readable ({exc}). {OLDER}") from exc


def _pointer(folder: Path) -> str:
    """Return the name in `checkpoints/latest`, or "" if that file is missing or empty."""
    pointer = folder / "latest"
    return pointer.read_text(encoding="utf-8").strip() if pointer.exists() else ""


def _verify(checkpoint: Path) -> None:
    """Check a checkpoint's files against its manifest, and raise DataError if one is missing or damaged.

    A checkpoint without a manifest is not checked.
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


def replace_ranking(run_path: Path, section: CheckpointSection, scores: Mapping[int, float | None]) -> None:
    """Rank the checkpoints by these values of `checkpoint.best_metric`, by step. None rules a checkpoint out."""
    best = _BestCheckpoints(run_path / "checkpoints", section, current_evaluation_hash(run_path, section.best_metric))
    best.rank({f"step-{step:06d}": score for step, score in scores.items() if score is not None})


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
        # Metric values keyed by checkpoint name, highest first.
        self._values: dict[str, float] = {}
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
        """Return the names of the best checkpoints. Checkpoints that no longer exist are dropped from the ranking.

        The result includes those that were best under an earlier metric or evaluation setup.
        """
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
        self.rank({**self._values, name: value})

    def rank(self, every: Mapping[str, float]) -> None:
        """Replace the ranking with the best of these metric values, keyed by checkpoint name, and save it."""
        self._values = {one: every[one] for one in sorted(every, key=lambda one: (-every[one], one))[: self._count]}
        record = {**self._measure, "checkpoints": self._values} | ({"others": self._others} if self._others else {})
        write_atomic(self._folder / FILE_NAME, json.dumps(record) + "\n")
