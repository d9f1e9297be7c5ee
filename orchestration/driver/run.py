"""The state that a run keeps across learner restarts and rollbacks.

The driver's state is divided by lifetime:

| Object | Lifetime | Contents |
|---|---|---|
| `attempts.Attempts` | one `train` call | settings, run directory, display, signal handlers, restart counts |
| `Run` | one start of all actors | the actors, and access to the objects above |
| `loop.TrainingLoop` | one attempt, until a learner failure or a rollback | loop state, label history, log |
| `votes.StepVote` | one step | the step's groups with their vote counts, labels and rewards |
| `groups.group_state.Group` | one group, until it is trained on | its progress and a reference to its tokens |
"""

from __future__ import annotations

from dataclasses import dataclass, field

from quorum.configs.schema import RunConfig
from quorum.utils.signals import StopSignals

from ..cluster.actors import RunActors
from ..cluster.resources import Teacher, teacher_of
from ..cluster.scaling import Scaling
from ..monitoring.audit.audit import AuditProcess
from ..monitoring.display import Display
from ..records.run_dir import RunDir
from ..records.start_times import StartTimes
from ..setup.preflight import Preflight
from .callbacks import Callbacks
from .handover import Handover
from .recovery import Phase
from .reporting.accountant import Accountant
from .reporting.step_metrics import StepClock
from .settings import RunSettings
from .weight_check import WeightCheck


@dataclass
class Run:
    """The resources of one `train` call that survive learner restarts and rollbacks."""

    settings: RunSettings
    run_dir: RunDir
    checked: Preflight
    display: Display
    signals: StopSignals
    actors: RunActors
    handover: Handover
    weight_check: WeightCheck
    clock: StepClock
    accountant: Accountant
    audit: AuditProcess | None
    scaling: Scaling | None
    """Handles requests to change the number of samplers. It is None if the run has no samplers."""
    times: StartTimes = field(default_factory=StartTimes.over)
    """The startup timings, measured until the first policy update."""
    callbacks: Callbacks = field(default_factory=Callbacks)
    phase: Phase = Phase.START

    @property
    def config(self) -> RunConfig:
        """The effective configuration of the current attempt."""
        return self.settings.config

    @property
    def last_step(self) -> int:
        """The number of steps after which training ends. A callback can lower it."""
        return self.callbacks.stop_step or self.config.run.num_steps

    @property
    def teacher(self) -> Teacher | None:
        """The teacher model whose answers label the training prompts, or None.

        A teacher configured in `guard.safe_labels` is returned only after the collapse guard has switched to it.
        """
        return self.checked.teacher if teacher_of(self.config) is not None else None
