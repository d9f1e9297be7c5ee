"""Sends metrics to MLflow.

The server address and credentials come from MLflow's environment variables, such as MLFLOW_TRACKING_URI and
MLFLOW_TRACKING_TOKEN. They are never read from the run's configuration. MLFLOW_RUN_ID selects an existing MLflow run
to log to.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from quorum.registry import Options

from .completions import TABLE_NAME, VotedCompletion
from .sink import Kept, SinkRun, StepFacts

MAX_PARAM_LENGTH = 500
"""The maximum length of a parameter value in characters. Servers reject longer values."""
MAX_PARAMS_PER_CALL = 100
"""The maximum number of parameters per request."""
URI = "MLFLOW_TRACKING_URI"
_MISSING = "RESOURCE_DOES_NOT_EXIST"
"""MLflow's error code for a run that is not in the store."""

# MLflow run ID -> (step, values, timestamp in ms) of the last row sent. A retry reuses the timestamp, so that MLflow
# ignores the duplicate.
_LAST_SENT: dict[str, tuple[int, Mapping[str, float], int]] = {}


class MlflowOptions(Options):
    """Options of the `mlflow` sink."""

    experiment: str = "quorum"
    """Name of the MLflow experiment. It is created if it does not exist. If this option is unset,
    MLFLOW_EXPERIMENT_NAME or MLFLOW_EXPERIMENT_ID overrides the default.
    """


class MlflowSink:
    """Logs a Quorum run to one MLflow run. A resumed run continues the same MLflow run."""

    package = "mlflow"

    def __init__(self, run: SinkRun, options: MlflowOptions) -> None:
        self._run, self._options = run, options
        self._client: Any = None
        self._id = run.kept.get("run_id", "")
        self._has_params = bool(self._id)
        self._requested_id = os.environ.get("MLFLOW_RUN_ID")

    def open(self) -> Kept:
        from mlflow.entities import Param
        from mlflow.tracking import MlflowClient

        self._client = MlflowClient()
        logged: Mapping[str, str] = {}
        if self._requested_id:
            logged = self._client.get_run(self._requested_id).data.params  # MLflow refuses to change a parameter.
            self._id, self._has_params = self._requested_id, False
        if self._requested_id or (self._id and self._run_exists()):
            self._client.update_run(self._id, status="RUNNING")
        else:
            self._id, self._has_params = self._new_run(), False
        if not self._has_params:
            settings = [(name, value) for name, value in flat(self._run.config) if name not in logged]
            params = [Param(name, value[:MAX_PARAM_LENGTH]) for name, value in settings]
            for first in range(0, len(params), MAX_PARAMS_PER_CALL):
                self._client.log_batch(self._id, params=params[first : first + MAX_PARAMS_PER_CALL])
            self._has_params = True
        return {"run_id": self._id}

    def _run_exists(self) -> bool:
        """Return whether the MLflow run still exists. It may have been deleted, or the store may have changed."""
        from mlflow.exceptions import MlflowException

        try:
            return str(self._client.get_run(self._id).info.lifecycle_stage) != "deleted"
        except MlflowException as error:
            if error.error_code != _MISSING:
                raise
            return False

    def _new_run(self) -> str:
        tags = {"quorum.run_id": self._run.run_id}
        return str(self._client.create_run(self._experiment_id(), tags=tags, run_name=self._run.name).info.run_id)

    def _experiment_id(self) -> str:
        """Return the ID of the experiment for a new run. An experiment that is given by name is created if needed."""
        name = self._options.experiment
        if "experiment" not in self._options.model_fields_set:
            if from_environment := os.environ.get("MLFLOW_EXPERIMENT_NAME"):
                name = from_environment
            elif experiment_id := os.environ.get("MLFLOW_EXPERIMENT_ID"):
                return experiment_id
        found = self._client.get_experiment_by_name(name)
        return str(found.experiment_id if found else self._client.create_experiment(name))

    def write(self, step: int, values: Mapping[str, float]) -> None:
        from mlflow.entities import Metric

        if _LAST_SENT.get(self._id, ())[:2] != (step, values):
            _LAST_SENT[self._id] = step, values, int(time.time() * 1000)
        now = _LAST_SENT[self._id][2]
        self._client.log_batch(self._id, metrics=[Metric(name, value, now, step) for name, value in values.items()])

    def write_completions(self, step: int, rows: Sequence[VotedCompletion]) -> None:
        """Store one table per evaluation. `log_table` would need pandas, and would append a repeated evaluation."""
        table = {"columns": list(VotedCompletion._fields), "data": list(map(list, rows))}
        self._client.log_dict(self._id, table, f"{TABLE_NAME}/step-{step:06d}.json")

    def observe(self, facts: StepFacts) -> None:
        if facts.rates:
            self.write(facts.step, facts.rates)

    def close(self, is_failed: bool) -> None:
        if self._client is not None and self._id:
            self._client.set_terminated(self._id, status="FAILED" if is_failed else "FINISHED")


def relative_store_problem() -> str | None:
    """Check whether MLflow would store its data under the working directory.

    If so, return the cause, such as "MLFLOW_TRACKING_URI is not set". Otherwise return None.
    """
    uri = os.environ.get(URI, "")
    scheme, colon, rest = uri.partition(":")
    if colon:
        is_persistent = rest.startswith({"file": "/", "sqlite": "////"}.get(scheme.partition("+")[0], ""))
    else:
        is_persistent = Path(uri).is_absolute() or uri in ("databricks", "uc", "databricks-uc")
    if is_persistent:
        return None
    return f"{URI} is {uri}, a relative path" if uri else f"{URI} is not set"


def flat(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Flatten a nested mapping into (dotted name, value as a string) pairs.

    Example:
        >>> list(flat({"run": {"seed": 0}, "data": [1]}))
        [('run.seed', '0'), ('data', '[1]')]
    """
    for name, value in values.items():
        if isinstance(value, Mapping):
            yield from flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", str(value)
