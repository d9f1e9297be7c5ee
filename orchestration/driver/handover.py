"""Hands shared GPUs back and forth between colocated samplers and learner ranks."""

from __future__ import annotations

import logging
from collections.abc import Callable

from quorum.errors import FailureKind, QuorumError, ResourceError
from quorum.learner.rank_group import LearnerRanks

from ..cluster.actors import RunActors
from .reporting.step_metrics import StepClock
from .weight_sync import Weights

_LOG = logging.getLogger(__name__)


class Handover:
    """Puts colocated engines to sleep for the learner, and wakes them with weights. Dedicated GPUs need neither."""

    def __init__(self, actors: RunActors, escalates: Callable[[QuorumError], bool], clock: StepClock) -> None:
        """Manage the GPUs of newly started `actors`. `escalates` says whether an error leads to safe mode."""
        self._actors = actors
        self._escalates = escalates
        self._clock = clock
        self._pool = actors.pool if actors.plan.engines_sleep else None
        self._colocated = actors.pool if actors.plan.colocate and actors.plan.num_ranks else None
        self._offloads = actors.plan.offloads_learner
        self._has_warned = False
        # Whether the engines have slept since they last received weights.
        self._has_slept = False

    @property
    def is_with_learner(self) -> bool:
        """Whether the engines sleep."""
        return self._pool is not None and self._pool.is_asleep

    @property
    def is_needed_to_save(self) -> bool:
        """Whether the learner needs the GPUs to save a checkpoint, because saving restores its offloaded state."""
        return self._pool is not None and self._offloads

    def to_learner(self, weights: Weights | None, check: Callable[[], None] = lambda: None) -> None:
        """Free the GPUs for ranks that start, train or save.

        Args:
            weights: the weight sync, whose running transfers finish first. None if the ranks have ended.
            check: is called while waiting for the samplers, and may raise to end the wait.
        """
        if weights is not None and any(sync.is_joining for sync in weights.syncs):
            with self._clock.phase("sync"):
                weights.finish_joining()
        if self._pool is not None:
            with self._clock.phase("sleep"):
                self._pool.sleep(check)
        elif self._colocated is not None:  # A starting engine measures the free memory, even if it will stay awake.
            with self._clock.phase("sync"):
                self._colocated.finish_starting(check)

    def to_samplers(self, weights: Weights, version: int) -> dict[str, float]:
        """Make the samplers ready to generate with the learner's weights, which have the number `version`.

        A sleeping engine has discarded its weights, so it receives them even if the version is not new.

        Returns:
            The weight sync metrics of a new version, or else an empty dict.

        Raises:
            ResourceError: the GPUs have too little free memory, and the run can restart in safe mode.
        """
        self.wake_engines()
        is_new = version != weights.version
        with self._clock.phase("sync"):
            metrics = weights.publish(version) if is_new or self._has_slept else {}
        if self._pool is not None and self._has_slept:
            with self._clock.phase("wake"):
                self._pool.wake_caches()
        self._has_slept = False
        return metrics if is_new else {}

    def wake_engines(self) -> None:
        """Wake sleeping engines without sending weights. `to_samplers` must follow before they generate."""
        if self._pool is not None and self._pool.is_asleep and self._actors.learner is not None:
            with self._clock.phase("offload"):
                self._make_room_for_engines(self._actors.learner)
            with self._clock.phase("wake"):
                self._pool.wake_up()
            self._has_slept = True

    def _make_room_for_engines(self, learner: LearnerRanks) -> None:
        """Free the ranks' GPU memory, and compare the measured free memory with what the engines will allocate.

        If the memory is too small and the plan has no offload, the ranks offload their state from now on.
        """
        needed = self._actors.plan.samplers[0].wake_bytes
        free = learner.release_gpu_memory(offload=self._offloads)
        if free is None or free >= needed:
            return
        problem = f"A waking engine needs {needed / 1e9:.1f} GB, but only {free / 1e9:.1f} GB of its GPU are free."
        if not self._offloads:
            self._offloads = True
            free = learner.release_gpu_memory(offload=True) or 0
            if free >= needed:
                _LOG.warning(f"{problem} The learner now offloads its optimizer state to the CPU during generation.")
                return
        error = ResourceError(problem).of_kind(FailureKind.ENGINE_MEMORY)
        if self._escalates(error):
            raise error
        if not self._has_warned:  # The need is partly an estimate, so the engines may still fit.
            self._has_warned = True
            _LOG.warning(f"{problem} If the engine fails, lower rollout.engine.options.gpu_memory_utilization.")
