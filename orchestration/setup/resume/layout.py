"""Decides whether a resumed run has other GPUs than before, and which of its settings may then be chosen again."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from operator import attrgetter

from quorum.configs.choices import Choice, latest_choices
from quorum.configs.identity import RESIZABLE
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed, without_settings
from quorum.errors import QuorumError
from quorum.utils.terminal import counted

from ...cluster.gpus import Gpu
from ...planning.layout import COUNT_SETTINGS, LAYOUT_SETTINGS, num_gpus
from ...planning.memory import GIB
from ...records.setting_rows import SCALED, RunGpus
from ..choosers.draft import Draft
from ..machine import Machine
from .user_changes import UserChanges

MICRO_BATCH = "learner.max_tokens_per_micro_batch"
_SAMPLERS = "rollout.num_samplers"
PLACEMENT = frozenset({*LAYOUT_SETTINGS, *COUNT_SETTINGS})


class ResumedLayout:
    """Compares the GPUs of a resume with those for which the run's layout was chosen."""

    def __init__(self, changes: UserChanges, config: RunConfig, machine: Machine) -> None:
        """Read the records of the resumed run. `config` is that of the resume."""
        self.config, self.machine = config, machine
        self._stored, self._log = changes.last, changes.log
        self._automatic = RESIZABLE - changes.own
        self.gpus = run_gpus(config, machine, changes.own)
        """The GPUs to record for this resume."""
        if (before := self._log.gpus) is not None and self.gpus.num_gpus and not self.gpus.gpu_gib:
            # An autoscaling cluster may have no GPU node at the moment.
            self.gpus = replace(self.gpus, gpu_name=before.gpu_name, gpu_gib=before.gpu_gib)

    def has_other_gpus(self) -> bool:
        """Return whether the number or the type of the run's GPUs has changed."""
        before, now = self._log.gpus, self.gpus
        if not now.num_gpus:
            return False
        used = num_gpus(self._stored)
        if now.num_gpus < used and used > self.machine.num_gpus:  # The run may have been scaled since its record.
            return True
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
        fallbacks = {choice.setting for choice in self._log.choices if choice.kind == "fallback"}
        names = set(self._automatic) - (fallbacks - {*COUNT_SETTINGS, MICRO_BATCH})
        if not names.issuperset(COUNT_SETTINGS):
            names -= PLACEMENT
        return sorted(names)

    def reopened(self) -> RunConfig:
        """Return the configuration in which the choosers can change only the open settings."""
        names = self._open_settings()
        fixed = {name: attrgetter(name)(self.config) for name in (*RESIZABLE, "learner.lora.rank")}
        config = without_settings(changed(self.config, fixed), names)
        if MICRO_BATCH in names and (reduced := self._log.on_top.get(MICRO_BATCH)):
            # The choosers start from this size, and only ever lower it.
            config = changed(config, {MICRO_BATCH: reduced.value})
            config.learner.model_fields_set.discard("max_tokens_per_micro_batch")
        return config

    def changes(self, draft: Draft) -> list[Choice]:
        """Return the choices that turn the stored layout into that of `draft`, which started from `reopened`."""
        chosen = {choice.setting: choice for choice in latest_choices(draft.choices)}
        reason = f"the run resumes on {counted(self.gpus.num_gpus, 'GPU')}"
        choices = []
        for name in self._open_settings():
            choice = chosen.get(name) or Choice(name, attrgetter(name)(draft.config), reason)
            if not choice.holds_in(self.config):
                choices.append(choice)
        return choices


def without_outdated_scale(changes: UserChanges, machine: Machine) -> UserChanges:
    """Leave the number of samplers from `quorum scale` to Quorum if it needs more GPUs, or the user gives others."""
    config = changes.config
    lacks_gpus = machine.device == "cuda" and not config.cluster.can_grow and num_gpus(config) > machine.num_gpus
    is_outdated = lacks_gpus or config.cluster.num_gpus != changes.last.cluster.num_gpus
    is_scaled = changes.authorship.request.get(_SAMPLERS) == SCALED
    return changes.with_origin(_SAMPLERS, None) if is_scaled and is_outdated else changes


def run_gpus(config: RunConfig, machine: Machine, own: Collection[str]) -> RunGpus:
    """Return the GPUs of a run in which the user has set the settings `own`."""
    count = 0
    if machine.device == "cuda":
        count = machine.usable_gpus(config) if set(COUNT_SETTINGS).isdisjoint(own) else num_gpus(config)
    largest = max(machine.gpus, key=lambda gpu: (gpu.num_bytes or 0, gpu.name), default=Gpu())
    gib = round((largest.num_bytes or 0) / GIB)
    return RunGpus(num_gpus=count, gpu_name=largest.name, gpu_gib=gib)
