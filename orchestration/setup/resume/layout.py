"""Decides whether a resumed run has other GPUs than before, and which of its settings may then be chosen again."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

from quorum.configs.aliases import canonical_name
from quorum.configs.choices import Choice, latest_choices
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed, given_settings, without_settings
from quorum.errors import QuorumError
from quorum.utils.terminal import counted

from ...cluster.gpus import Gpu
from ...planning.layout import COUNT_SETTINGS, LAYOUT_SETTINGS, num_gpus
from ...planning.memory import GIB
from ...records.choice_files import logged_choices, read_learned_budgets
from ...records.layout_record import LayoutRecord, read_layout
from ...records.run_config import setting_changes, stored_config
from ...records.run_dir import read_info
from ..choosers.draft import Draft
from ..choosers.host import BUCKET, VOTING_WORKERS
from ..machine import Machine

MICRO_BATCH = "learner.max_tokens_per_micro_batch"
_PLACEMENT = frozenset({*LAYOUT_SETTINGS, *COUNT_SETTINGS})
_MEMORY = {"learner.zero_stage", "learner.gradient_checkpointing", "learner.offload", MICRO_BATCH}
_RESIZABLE = _PLACEMENT | _MEMORY | {VOTING_WORKERS, BUCKET}
"""The settings that follow from the GPUs, and that change the training only by rounding."""


def new_layout_record(given: RunConfig, machine: Machine) -> LayoutRecord:
    """Return the record of a new run. `given` is its configuration before any choice."""
    return _record(given, machine, _RESIZABLE - given_settings(given))


class ResumedLayout:
    """Compares the GPUs of a resume with those for which the run's layout was chosen."""

    def __init__(self, config: RunConfig, path: Path, overrides: Sequence[str], machine: Machine) -> None:
        """Read the records of the run in `path`. `config` and `overrides` are those of the resume."""
        self.config, self.path, self.machine = config, path, machine
        self._stored = stored_config(path)
        self._choices = logged_choices(path, self._stored)
        self._before = read_layout(path)
        automatic = self._inferred_automatic() if self._before is None else set(self._before.automatic)
        automatic -= {change.name for change in setting_changes(self._stored, config) if change.is_explicit}
        automatic -= _named_settings(overrides)
        self.record = _record(config, machine, automatic & _RESIZABLE)
        """The record to store for this resume."""
        if self._before is not None and self.record.num_gpus and not self.record.gpu_gib:
            # An autoscaling cluster may have no GPU node at the moment.
            self.record = replace(self.record, gpu_name=self._before.gpu_name, gpu_gib=self._before.gpu_gib)

    def _inferred_automatic(self) -> set[str]:
        """Return the automatic settings of a run without a record. A choice that equals the default was not logged."""
        stored = self._stored
        chosen = {choice.setting for choice in self._choices}
        if chosen.isdisjoint(LAYOUT_SETTINGS) and not stored.rollout.num_started == stored.learner.num_ranks == 1:
            return chosen
        differing = {change.name for change in setting_changes(stored, without_settings(stored, _RESIZABLE))}
        return chosen | (_RESIZABLE - differing - _named_settings(read_info(self.path).overrides))

    def has_other_gpus(self) -> bool:
        """Return whether the number or the type of the run's GPUs has changed."""
        before, now = self._before, self.record
        if not now.num_gpus:
            return False
        used = num_gpus(self._stored)
        is_asked = self.config.cluster.num_gpus not in (None, self._stored.cluster.num_gpus)
        if is_asked and now.num_gpus != used:
            return True
        if before is None:  # The earlier machine is unknown, so more GPUs count only if the user asks for them.
            return now.num_gpus < used or self._cannot_start()
        has_other_type = (now.gpu_name, now.gpu_gib) != (before.gpu_name, before.gpu_gib)
        return now.num_gpus != before.num_gpus or (has_other_type and before.gpu_gib > 0)

    def _cannot_start(self) -> bool:
        """Return whether the stored layout lacks memory even without activations, which the checks would refuse."""
        try:
            limit = Draft(self.config, self.machine).limit
        except (QuorumError, ImportError):  # The checks report these errors.
            return False
        return limit is not None and not limit.without_activations().fits(self.config)

    def _open_settings(self) -> list[str]:
        """Return the settings that may be chosen again.

        A fallback stays. However, the number of samplers follows the GPUs, and micro-batches may become smaller still.
        """
        fallbacks = {choice.setting for choice in self._choices if choice.kind == "fallback"}
        names = set(self.record.automatic) - (fallbacks - {*COUNT_SETTINGS, MICRO_BATCH})
        if not names.issuperset(COUNT_SETTINGS):
            names -= _PLACEMENT
        return sorted(names)

    def reopened(self) -> RunConfig:
        """Return the configuration in which the choosers can change only the open settings."""
        names = self._open_settings()
        fixed = {name: attrgetter(name)(self.config) for name in (*_RESIZABLE, "learner.lora.rank")}
        config = without_settings(changed(self.config, fixed), names)
        if MICRO_BATCH in names and (reduced := read_learned_budgets(self.path).values()):
            # The choosers start from this size, and only ever lower it.
            config = changed(config, {MICRO_BATCH: min(reduced)})
            config.learner.model_fields_set.discard("max_tokens_per_micro_batch")
        return config

    def changes(self, draft: Draft) -> list[Choice]:
        """Return the choices that turn the stored layout into that of `draft`, which started from `reopened`."""
        chosen = {choice.setting: choice for choice in latest_choices(draft.choices)}
        reason = f"the run resumes on {counted(self.record.num_gpus, 'GPU')}"
        choices = []
        for name in self._open_settings():
            choice = chosen.get(name) or Choice(name, attrgetter(name)(draft.config), reason)
            if not choice.holds_in(self.config):
                choices.append(choice)
        return choices


def _record(config: RunConfig, machine: Machine, automatic: Collection[str]) -> LayoutRecord:
    count = 0
    if machine.device == "cuda":
        count = machine.usable_gpus(config) if set(COUNT_SETTINGS) <= set(automatic) else num_gpus(config)
    largest = max(machine.gpus, key=lambda gpu: (gpu.num_bytes or 0, gpu.name), default=Gpu())
    gib = round((largest.num_bytes or 0) / GIB)
    return LayoutRecord(num_gpus=count, gpu_name=largest.name, gpu_gib=gib, automatic=sorted(automatic))


def _named_settings(overrides: Sequence[str]) -> set[str]:
    return {canonical_name(override.partition("=")[0].strip()) for override in overrides}
