"""Sends metrics to Weights & Biases.

The API key comes from WANDB_API_KEY or `wandb login`. It is never read from the run's configuration.
wandb's other environment variables override Quorum's defaults, but not an option that the configuration sets.
"""

from __future__ import annotations

import logging
import os
import secrets
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from quorum.registry import Options

from .completions import TABLE_NAME, VotedCompletion
from .sink import Kept, SinkRun, StepFacts

_LOG = logging.getLogger(__name__)

STEP = "step"
"""The name of the metric that serves as the x axis in wandb.

wandb's built-in step counter is not used, because it can only increase. Quorum must be able to log to an earlier step,
since a step's accuracy against ground truth can arrive after later steps have been logged.
"""

# The environment variable for wandb's flush interval, and its value in seconds. Unflushed metrics are lost if the
# driver is killed, and the default interval is 15 seconds. wandb versions without this setting ignore it.
_FLUSH = "WANDB__TRANSACTION_LOG_FLUSH_INTERVAL", "0.5"
# Part of the server's error message for the ID of a deleted run. Such an ID can never be reused.
_DELETED = "previously created and deleted"
# The IDs of the wandb runs that Quorum has opened in this process and not finished. Any other open run is the user's.
_OWN_IDS: set[str] = set()


class WandbOptions(Options):
    """Options of the `wandb` sink."""

    project: str = "quorum"
    """Name of the Weights & Biases project. If this option is unset, WANDB_PROJECT overrides the default."""
    entity: str | None = None
    """User or team that owns the project. None uses WANDB_ENTITY, or else the account's default."""
    mode: Literal["online", "offline"] | None = None
    """`offline` writes to the run directory for a later `wandb sync`.

    None uses WANDB_MODE, or `online` if that is unset.
    """
    tags: tuple[str, ...] = ()
    """Tags to attach to the run. Empty uses WANDB_TAGS."""


class WandbSink:
    """Logs a Quorum run to one wandb run. A resumed run continues the same wandb run.

    If the user's script has opened a wandb run, the metrics go there, and that run stays open.
    """

    package = "wandb"

    def __init__(self, run: SinkRun, options: WandbOptions) -> None:
        self._run, self._options = run, options
        self._id = os.environ.get("WANDB_RUN_ID") or run.kept.get("id", run.run_id)
        # The value of WANDB_PROJECT at the run's first connection. It is None if the option `project` is set.
        self._project_from_environment = None
        if "project" not in options.model_fields_set:
            self._project_from_environment = run.kept.get("project") if run.kept else os.environ.get("WANDB_PROJECT")
        # Whether this Quorum run has connected to wandb before. WANDB_RESUME applies only to the first connection.
        self._is_continued = bool(run.kept)
        self._wandb: Any = None
        self._users_run = _run_of_user()
        # The place of a run that the user opened. A later resume continues the run there, whatever the options say.
        self._users_place = {name: run.kept[name] for name in ("entity", "project") if "entity" in run.kept}
        self._defined_names: set[str] = set()

    def open(self) -> Kept:
        return self._open_own_run() if self._users_run is None else self._join_users_run()

    def _join_users_run(self) -> Kept:
        self._wandb = self._users_run
        self._wandb.config.setdefaults(dict(self._run.config))
        return {"id": self._wandb.id, "entity": self._wandb.entity or "", "project": self._wandb.project or ""}

    def _open_own_run(self) -> Kept:
        os.environ.setdefault(*_FLUSH)
        if self._wandb is not None:
            self._teardown()
        try:
            self._wandb = self._init(self._id)
        except Exception as error:
            if _DELETED not in str(error):
                raise
            self._id = f"{self._run.run_id}-{secrets.token_hex(3)}"
            self._wandb = self._init(self._id)
        self._wandb.define_metric(STEP)
        self._wandb.define_metric("*", step_metric=STEP)
        self._is_continued = True
        project = {"project": self._project_from_environment} if self._project_from_environment else {}
        return {"id": self._id} | project | self._users_place

    def _init(self, run_id: str) -> Any:
        import wandb

        _OWN_IDS.add(run_id)
        return wandb.init(
            entity=self._users_place.get("entity") or self._options.entity,
            project=self._users_place.get("project") or self._project_from_environment or self._options.project,
            dir=os.environ.get("WANDB_DIR") or str(self._run.path),
            id=run_id,
            name=os.environ.get("WANDB_NAME") or self._run.name,
            tags=list(self._options.tags) or None,
            config=dict(self._run.config),
            mode=self._options.mode,
            resume=None if os.environ.get("WANDB_RESUME") and not self._is_continued else "allow",
            allow_val_change=True,
        )

    def _teardown(self) -> None:
        """Shut down wandb's background process, so that the next `wandb.init` creates a new connection.

        Without this, `wandb.init` would return the same unusable run after that process has died.
        """
        import wandb

        self._wandb = None
        try:
            wandb.teardown(exit_code=1)
        except Exception as error:  # noqa: BLE001 - teardown fails if the process has already exited
            _LOG.debug(f"wandb's background process did not shut down cleanly: {error!r}")

    def write(self, step: int, values: Mapping[str, float]) -> None:
        if self._users_run is not None:  # A pattern would also change the x axis of the user's own metrics.
            for name in values.keys() - self._defined_names:
                self._wandb.define_metric(name, step_metric=STEP)
                self._defined_names.add(name)
        self._wandb.log({STEP: step, **values})

    def write_completions(self, step: int, rows: Sequence[VotedCompletion]) -> None:
        import wandb

        table = wandb.Table(columns=list(VotedCompletion._fields), data=list(map(list, rows)))
        self._wandb.log({STEP: step, TABLE_NAME: table})

    def observe(self, facts: StepFacts) -> None:
        if facts.rates:
            self.write(facts.step, facts.rates)

    def close(self, is_failed: bool) -> None:
        if self._wandb is not None and self._users_run is None:
            self._wandb.finish(exit_code=int(is_failed))
            _OWN_IDS.discard(self._id)


def _run_of_user() -> Any:
    """Return the open wandb run of this process, unless there is none or Quorum has opened it."""
    current = getattr(sys.modules.get("wandb"), "run", None)
    return None if current is None or current.id in _OWN_IDS else current
