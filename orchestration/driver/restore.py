"""Restores the state of the training loop from a checkpoint and the write-ahead log."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from quorum.configs.identity import config_identity_hash
from quorum.configs.schema import RunConfig
from quorum.types import GroupKey, Role

from ..cluster.actors import RunActors
from ..records.checkpoint import LoopState, latest_checkpoint, read_labels
from ..records.fork_record import first_group_id
from ..records.guard_record import GuardRecord
from ..records.jsonl import quarantined_groups
from ..records.label_history import LabelHistory
from ..records.log_client import RecoveredGroup, WriteAheadLog
from ..records.run_dir import RunDir
from ..records.stretches import config_of_attempt
from .groups.label_schedule import LabelSchedule
from .groups.votes import label_history
from .guard_actions import complete_rollback

_LOG = logging.getLogger(__name__)


def checkpoint_to_load(run_dir: RunDir) -> Path | None:
    """Complete any interrupted rollback, then return the checkpoint to start from, or None for the base model."""
    complete_rollback(run_dir.path)
    found = latest_checkpoint(run_dir.path) if run_dir.info.incarnation else None
    return None if found is None else found[0]


def restore(
    config: RunConfig, run_dir: RunDir, actors: RunActors, log: WriteAheadLog
) -> tuple[LoopState, LabelHistory, Mapping[GroupKey, RecoveredGroup | None]]:
    """Restore the training loop's state from the latest checkpoint, or create the initial state.

    Returns:
        (the step counters, each prompt's earlier pseudo-labels, the saved completions that are not yet trained on). In
        the last item, None marks a prompt that was dropped after repeated sampler failures.
    """
    made_of = config_identity_hash(config)
    state = LoopState(
        step=0, next_group_id=0, version=0, branch=0, num_empty_steps=0, num_updates=0, identity_hash=made_of
    )
    history = label_history(config.voting)
    if run_dir.info.incarnation == 0:
        return state, history, {}
    if (found := latest_checkpoint(run_dir.path)) is not None:
        path, state = found
        has_same_data = state.next_group_id > first_group_id(run_dir.path)  # Other data can reuse the prompts' IDs.
        history = label_history(config.voting, read_labels(path) if has_same_data else {})
    record = GuardRecord(run_dir.path)
    state = replace(state, branch=record.branch, label_schedule=_label_schedule(config, run_dir.path, state))
    roles = [Role.TRAIN] if actors.teachers is None else [Role.TRAIN, Role.TEACHER]
    given_up = quarantined_groups(run_dir.path, state.branch, config.rollout.prompts_per_step)
    recovered = log.recover(state.branch, roles, state.step, record.first_reusable_attempt(state.branch), given_up)
    num_own = sum(key.role is Role.TRAIN for key in recovered.keys() - set(given_up))
    _LOG.info(
        f"Resumed after step {state.step}. The saved completions of {num_own} prompts were recovered for training."
    )
    return state, history, recovered


def _label_schedule(config: RunConfig, run_path: Path, state: LoopState) -> tuple[int, ...]:
    """Continue the checkpoint's schedule of ground-truth labels with the current batch size."""
    first = LabelSchedule(config_of_attempt(run_path, config, 0).rollout.prompts_per_step)
    stored = LabelSchedule(*state.label_schedule) if state.label_schedule else first
    current = stored.resized(config.rollout.prompts_per_step, state.next_group_id)
    return () if current == first else tuple(current)
