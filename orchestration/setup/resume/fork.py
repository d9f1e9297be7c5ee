"""Plans a fork: a new run that continues from a checkpoint of another run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from quorum.configs import trust
from quorum.configs.load import given_value
from quorum.configs.sections import changed
from quorum.errors import ConfigError, DataError
from quorum.utils.ray_job import refuse_run_dir_in_upload
from quorum.utils.terminal import shell_quote

from ...records.checkpoint import checkpoint_of_step, checkpoint_steps
from ...records.fork_files import ForkFiles
from ...records.fork_record import CHECKPOINT_PATH, ForkRecord, read_fork
from ...records.run_config import config_edits, last_config
from ...records.run_dir import already_exists_error, is_vacant, read_info
from ...records.store import is_url
from ...records.stretches import Stretch, read_stretches, values_before, with_values
from ...records.trained_questions import questions_of_earlier_data
from .stretch_text import stretches_in_force
from .unrecorded_edits import refuse_unrecorded_edit


def fork_directory(parent: Path, checkpoint: str | Path, overrides: Sequence[str]) -> str:
    """Return the fork's `run.dir`. Raise ConfigError unless the overrides name a vacant directory."""
    named = given_value(None, overrides, "run.dir")
    if not named or is_url(str(named)):
        raise ConfigError(
            f"A fork from {checkpoint} needs its own directory. Add run.dir=NEW. To continue the run itself from its "
            f"latest checkpoint, use `quorum train --resume {shell_quote(parent)}`."
        )
    path = Path(str(named)).expanduser()
    refuse_run_dir_in_upload(path)
    if path.resolve().is_relative_to(parent.resolve()):
        raise ConfigError(f"run.dir={named} lies in {parent}, which a fork never changes. Choose another directory.")
    if not is_vacant(path):
        raise already_exists_error(path.absolute())
    return str(path)


def plan_fork(parent: Path, checkpoint: str | Path, overrides: Sequence[str]) -> ForkFiles:
    """Return what a fork inherits from this checkpoint of the run in `parent`.

    Raises:
        DataError: The run does not keep the checkpoint.
        ConfigError: The run needs the user's approval.
    """
    found = CHECKPOINT_PATH.fullmatch(str(checkpoint))
    assert found is not None
    step = int(found[2])
    _, state = checkpoint_of_step(parent, step)
    if step not in checkpoint_steps(parent):
        raise DataError(f"Run {parent} has gone back behind {checkpoint}. Give a checkpoint up to checkpoints/latest.")
    last = last_config(parent)
    refuse_unrecorded_edit(parent, last)
    edits = [edit for edit in config_edits(parent, last) if not edit.startswith("run.copy_to=")]
    kept, undone = _split_stretches(parent, step)
    config = changed(with_values(last, values_before(undone)), {"run.copy_to": ""})
    trust.ask(config, parent / "config.yaml", overrides, is_used=True)
    info = read_info(parent)
    record = ForkRecord(parent=str(parent), parent_id=info.run_id, step=step, incarnation=info.incarnation)
    if (earlier := read_fork(parent)) is not None:
        first = min(earlier.first_group_id, state.next_group_id)
        record = replace(
            record,
            first_group_id=first,
            origin_step=earlier.origin_step,
            held_out_questions=earlier.held_out_questions,
            trained_questions=tuple(sorted(questions_of_earlier_data(earlier))),
        )
    return ForkFiles(record, config, edits, kept)


def _split_stretches(parent: Path, step: int) -> tuple[list[Stretch], list[Stretch]]:
    """Return the parent's stretches that a fork at `step` keeps, and the later ones whose changes it undoes.

    A change of the prompts or of the grading stays, because the parent's stored scores follow it.
    """
    begins = {stretch.incarnation: stretch.step for stretch in stretches_in_force(parent)}
    stretches = read_stretches(parent)
    count = len(stretches)
    for stretch in reversed(stretches):
        if begins.get(stretch.incarnation, stretch.step) <= step or stretch.regrades or stretch.has_other_prompts:
            break
        count -= 1
    return stretches[:count], stretches[count:]
