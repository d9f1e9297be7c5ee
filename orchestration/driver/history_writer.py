"""Writes a run's models to `models/` in the background, one at a time."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from quorum.configs.schema import RunConfig
from quorum.data.exported_format import FORMAT_FILES
from quorum.errors import QuorumError
from quorum.learner.rank_group import LearnerRanks, PendingExport
from quorum.utils.signals import signals_postponed
from quorum.utils.storage import fsync_dir, fsync_tree, storage_errors

from ..guard.selection import Candidates
from ..records.model_history import discard_models, model_path, prune_models
from .export_model import write_card, write_format

_FURTHER_CHECKPOINTS = 3
"""Beside those that it keeps, a run can hold a new checkpoint, one saved by the clock, and one in an upload."""


class _Pending(NamedTuple):
    step: int
    config: RunConfig
    export: PendingExport


class HistoryWriter:
    """Adds models to the history during one attempt. Training waits only while the ranks copy the weights."""

    def __init__(self, run_path: Path, learner: LearnerRanks | None, first_step: int) -> None:
        """Prepare an attempt that starts after `first_step` steps. The models of later steps are discarded."""
        self._run_path, self._learner = run_path, learner
        self._pending: _Pending | None = None
        # The files with the prompt format, by name. All models share them, and building them loads the tokenizer.
        self._format: dict[Path, bytes] = {}
        # Until its first checkpoint, a run may get another base model.
        discard_models(run_path, first_step + 1 if first_step else 0)

    def add(self, step: int, config: RunConfig) -> None:
        """Begin to write the learner's weights as the model after `step` steps, unless the history has it."""
        final = model_path(self._run_path, step)
        self.finish_before(step)
        if self._learner is None or self._pending is not None or final.exists():
            return
        with storage_errors(final):
            final.parent.mkdir(exist_ok=True)
        with signals_postponed():
            staged = final.with_name(f".{final.name}.tmp")
            self._pending = _Pending(step, config, self._learner.begin_export(str(staged)))

    def poll(self) -> None:
        """Complete the pending model if its weights are written."""
        if self._pending is not None and self._learner is not None and self._learner.has_exported(self._pending.export):
            self.finish()

    def finish_before(self, step: int) -> None:
        """Complete the pending model if it is older than `step`. A resume from that step could not write it again."""
        if self._pending is not None and self._pending.step < step:
            self.finish()

    def finish(self) -> None:
        """Wait for the pending model, move it into place and prune. Raise LearnerError or StorageError on failure."""
        if self._pending is None or self._learner is None:
            return
        (step, config, export), self._pending = self._pending, None
        staged, final = Path(export.path), model_path(self._run_path, step)
        try:
            self._learner.finish_export(export)
            with storage_errors(final):
                self._write_format(staged, config)
                write_card(staged, final, config, step)
                fsync_tree(staged)
                staged.rename(final)
                fsync_dir(final.parent)
        except BaseException:
            with suppress(QuorumError):
                discard_models(self._run_path, step)
            raise

        def find_best(steps: Iterable[int]) -> int | None:
            return Candidates.of_run(self._run_path, config).best_of(steps)

        section = config.checkpoint
        num_checkpoints = section.keep + section.keep_best + _FURTHER_CHECKPOINTS
        prune_models(self._run_path, 1e9 * section.max_models_gb, find_best, num_checkpoints)

    def _write_format(self, staged: Path, config: RunConfig) -> None:
        for name, content in self._format.items():
            (staged / name).write_bytes(content)
        if not self._format:
            write_format(staged, config)
            files = (file for pattern in FORMAT_FILES for file in staged.glob(pattern))
            self._format = {file.relative_to(staged): file.read_bytes() for file in files}
