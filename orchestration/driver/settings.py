"""Owns the settings in force during a run.

The *stored* configuration is that of the log of settings. The *effective* configuration adds a reduced micro-batch
size, the collapse guard's fallback labels and the settings of safe mode. The actors and the training loop see only the
effective configuration.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from pathlib import Path

from quorum.configs.choices import Choice, choices_of, with_choices
from quorum.configs.safe_mode import with_safe_mode
from quorum.configs.schema import RunConfig
from quorum.errors import DataError, LearnerOutOfMemory
from quorum.learner.micro_batches import micro_batch_tokens

from ..cluster.resources import ResourcePlan
from ..planning.capacity import memory_limit, with_gpu_budget
from ..planning.layout import WIDTH, Layout
from ..planning.shape import read_shape
from ..records.guard_record import GuardRecord
from ..records.run_dir import RunDir
from ..records.setting_rows import SCALED, Author, SettingRow
from ..records.settings_log import read_log, row_of_choice
from ..setup.preflight import Preflight
from ..setup.resume.layout import MICRO_BATCH

_LABELS = "voting.labels"
_RECOMPUTATION = "learner.gradient_checkpointing"


def reduced_micro_batch(stored: RunConfig, run_path: Path) -> list[Choice]:
    """Return the reduced micro-batch size, if the run has one and `stored` keeps the size that was too large."""
    log = read_log(run_path)
    if MICRO_BATCH not in log.on_top or log.latest[MICRO_BATCH].value != stored.learner.max_tokens_per_micro_batch:
        return []
    return [log.on_top[MICRO_BATCH].choice]


def _switched_labels(stored: RunConfig, run_path: Path) -> list[Choice]:
    if not GuardRecord(run_path).is_vote_switched:
        return []
    return [Choice(_LABELS, stored.guard.safe_labels, "the collapse guard switched the labels")]


def _choices_on_top(stored: RunConfig, run_path: Path) -> list[Choice]:
    """Return the choices whose values are not in the stored configuration."""
    return [*reduced_micro_batch(stored, run_path), *_switched_labels(stored, run_path)]


def choices_in_force(stored: RunConfig, run_path: Path) -> list[Choice]:
    """Return all automatic choices that apply to the next attempt of the run in `run_path`."""
    logged = [choice for choice in read_log(run_path).choices if choice.holds_in(stored)]
    return [*logged, *_choices_on_top(stored, run_path)]


def effective_config(stored: RunConfig, run_path: Path) -> RunConfig:
    """Return the configuration for the next attempt of the run in `run_path`."""
    return with_safe_mode(with_choices(stored, _choices_on_top(stored, run_path)))


class RunSettings:
    """Holds a run's effective configuration. Every automatic change during a run goes through this object."""

    def __init__(self, stored: RunConfig, run_dir: RunDir, checked: Preflight) -> None:
        self._stored = stored
        self._run_dir = run_dir
        self._checked = checked
        self.config = stored
        """The effective configuration. It changes only between attempts, and after the pilot."""
        self.refresh()

    def refresh(self) -> None:
        """Derive the effective configuration again, for example after the collapse guard has switched the labels."""
        path = self._run_dir.path
        for choice in _switched_labels(self._stored, path):
            logged = read_log(path).on_top.get(_LABELS)
            if logged is None or logged.value != row_of_choice(choice).value:
                self._record_on_top(choice, "guard")
        self.config = effective_config(self._stored, path)

    def _record_on_top(self, choice: Choice, author: Author) -> None:
        self._run_dir.record_settings([replace(row_of_choice(choice, author), kind="on_top")])

    def make_plan(self) -> ResourcePlan:
        """Return the resource plan for actors that start with the effective configuration."""
        return with_gpu_budget(self.config, self._checked.plan, self._checked.gpus)

    def choose(self, *choices: Choice) -> None:
        """Change settings for the rest of the run. A choice is either a fallback or the pilot's."""
        self._stored = with_choices(self._stored, choices)
        self._run_dir.record_settings([row_of_choice(choice, "pilot") for choice in choices])
        self.refresh()

    def keep_samplers(self, num_samplers: int, step: int) -> None:
        """Record the number of samplers that the user has scaled the run to, so that a resume starts as many."""
        if not self.config.rollout.fleet:  # A fleet has one number for each kind of sampler.
            row = SettingRow(setting="rollout.num_samplers", value=num_samplers, author="user", reason=SCALED.reason)
            self._run_dir.record_settings([row], step)

    @property
    def can_split_samplers(self) -> bool:
        """Whether Quorum, and not the user, has chosen tensor parallelism, and the run also fits without it."""
        config = self.config
        checked = self._checked
        if config.rollout.tensor_parallel_size == 1 or config.rollout.fleet or checked.plan.teachers:
            return False
        if all(choice.setting != WIDTH for choice in read_log(self._run_dir.path).choices):
            return False
        split = Layout.of(config).without_tensor_parallelism().apply(config)
        limit = memory_limit(split, checked.plan, checked.model, config.data.max_prompt_tokens, checked.gpus)
        return limit is not None and limit.fits(split) and not split.problems()

    def split_samplers(self, reason: str) -> list[Choice]:
        """Turn off tensor parallelism and keep the GPUs. Return the choices."""
        layout = Layout.of(self.config).without_tensor_parallelism()
        plan = self._checked.plan
        choices = choices_of({WIDTH: 1, "rollout.num_samplers": layout.num_samplers}, reason, "fallback")
        self.choose(*choices)
        samplers = tuple(part for sampler in plan.samplers for part in sampler.split())
        self._checked = replace(self._checked, plan=replace(plan, samplers=samplers))
        return choices

    @property
    def can_halve_micro_batch(self) -> bool:
        """Whether the micro-batch size can be halved. That happens at most once."""
        budget = self.config.learner.max_tokens_per_micro_batch
        return budget > 1 and not reduced_micro_batch(self._stored, self._run_dir.path)

    @property
    def can_start_recomputing(self) -> bool:
        """Whether the run keeps all activations, although its model can recompute them and the user has not decided."""
        is_open = _RECOMPUTATION not in read_log(self._run_dir.path).request
        return is_open and not self.config.learner.gradient_checkpointing and self._can_recompute

    @cached_property
    def _can_recompute(self) -> bool:
        try:
            return read_shape(self.config.model).can_recompute
        except DataError:
            return False

    def reduce_learner_memory(self, error: LearnerOutOfMemory) -> list[Choice]:
        """Choose settings that need less memory than those with which the learner raised `error`. Return the choices.

        If the learner had filled its spare memory with activations, it only stops doing so. The same holds for a run
        that can start to recompute, because a long sequence cannot be halved. Otherwise, the micro-batches are halved
        too.
        """
        device = self._checked.plan.device
        has_kept_layers = error.has_kept_layers or self.can_start_recomputing
        choices = [] if has_kept_layers else self._halve_micro_batch(device)
        # A learner on a CPU never keeps further layers.
        if has_kept_layers or (self.config.learner.gradient_checkpointing is True and device != "cpu"):
            reason = "recomputing every layer saves memory"
            choices.append(Choice(_RECOMPUTATION, "full", reason, "fallback"))
            self.choose(choices[-1])
        return choices

    def _halve_micro_batch(self, device: str) -> list[Choice]:
        """Halve the number of tokens that a micro-batch has on `device`, which can be below the setting on a CPU."""
        tokens = micro_batch_tokens(self.config.learner, device, self.config.data.max_prompt_tokens)
        reason = f"the learner ran out of memory with the value {self.config.learner.max_tokens_per_micro_batch}"
        choice = Choice(MICRO_BATCH, tokens // 2, reason, "fallback")
        self._record_on_top(choice, "fallback")
        self.refresh()
        return [choice]
