"""Plans a fork: a new run that continues from a checkpoint of another run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from quorum.configs import trust
from quorum.configs.load import given_value, put_value
from quorum.configs.sections import changed
from quorum.configs.setting_names import settings_of
from quorum.errors import ConfigError, DataError
from quorum.utils.ray_job import refuse_run_dir_in_upload
from quorum.utils.terminal import shell_quote

from ...records.checkpoint import checkpoint_of_step, checkpoint_steps
from ...records.fork_files import ForkFiles
from ...records.fork_record import CHECKPOINT_PATH, ForkRecord, read_fork
from ...records.run_config import stored_config
from ...records.run_dir import already_exists_error, is_vacant, read_info
from ...records.setting_rows import NO_STORE, SettingRow, SettingsLog, setting_values
from ...records.settings_log import read_log
from ...records.store import is_url
from ...records.stretches import Stretch, read_stretches
from ...records.trained_questions import questions_of_earlier_data
from .edited_settings import EditedSettings, edited_settings
from .stretch_text import stretches_in_force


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
    config = changed(stored_config(parent), {"run.copy_to": ""})
    trust.ask(config, parent / trust.VIEW_FILE, overrides, is_used=True)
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
    return ForkFiles(record, *_inherited_settings(parent, step, info.incarnation))


def _inherited_settings(parent: Path, step: int, incarnation: int) -> tuple[SettingsLog, dict[str, Any]]:
    """Return the log and the content of `config.yaml` with which a fork at `step` begins.

    The log is the parent's, up to the first stretch that the fork undoes. The user's other later changes become edits
    of `config.yaml`, so that Quorum chooses again whatever depends on them.
    """
    log = read_log(parent)
    undone = _undone_stretches(parent, step)
    prefix = log.before(undone[0].incarnation) if undone else log
    undone_settings = settings_of(name for stretch in undone for name in stretch.changes)
    view = _view_of_fork(edited_settings(parent), prefix, undone_settings)
    put_value(view, ["run", "copy_to"], "")
    rows = [row for row in prefix.rows if row.author != "guard"]  # The fork logs what its own guard.jsonl says.
    no_store = SettingRow(setting="run.copy_to", value="", author="user", reason=NO_STORE.reason)
    return SettingsLog((*rows, replace(no_store, step=step, incarnation=incarnation))), view


def _view_of_fork(parent: EditedSettings, prefix: SettingsLog, undone: frozenset[str]) -> dict[str, Any]:
    """Return the settings of `prefix` with the user's later changes, apart from those of the settings `undone`."""
    request = parent.log.request.keys()
    set_later = (request - undone) | parent.origins.keys()
    deleted_later = (prefix.request.keys() - request - undone) | parent.released
    earlier = dict(setting_values(prefix.tree()))
    latest = dict(setting_values(parent.tree))
    view: dict[str, Any] = {}
    for name in dict.fromkeys([*earlier, *parent.origins]):
        if name in deleted_later:
            continue
        # Even an unchanged value comes from `latest`, because the log hides secrets.
        is_latest = name in set_later or parent.log.latest[name].value == earlier[name]
        put_value(view, name.split("."), (latest if is_latest and name in latest else earlier).get(name))
    return view


def _undone_stretches(parent: Path, step: int) -> list[Stretch]:
    """Return the parent's last stretches, whose changes a fork at `step` undoes.

    A change of the prompts or of the grading stays, because the parent's stored scores follow it.
    """
    begins = {stretch.incarnation: stretch.step for stretch in stretches_in_force(parent)}
    stretches = read_stretches(parent)
    count = len(stretches)
    for stretch in reversed(stretches):
        if begins.get(stretch.incarnation, stretch.step) <= step or stretch.regrades or stretch.has_other_prompts:
            break
        count -= 1
    return stretches[count:]
