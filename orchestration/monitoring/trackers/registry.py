"""The registry of metric sinks (experiment trackers)."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from quorum.configs.schema import Plugin, RunConfig
from quorum.registry import Entry, Registry, built_in_name, declare_built_ins
from quorum.utils.ray_job import is_ray_job

from .mlflow import URI, MlflowOptions, MlflowSink, relative_store_problem
from .prometheus import PrometheusOptions, PrometheusSink
from .tensorboard import TensorBoardOptions, TensorBoardSink
from .wandb import WandbOptions, WandbSink

SINKS: Registry = {
    "wandb": Entry(WandbSink, WandbOptions),
    "mlflow": Entry(MlflowSink, MlflowOptions),
    "prometheus": Entry(PrometheusSink, PrometheusOptions),
    "tensorboard": Entry(TensorBoardSink, TensorBoardOptions),
}
"""The experiment trackers (sinks) by the name used in `report.sinks`.

Each entry holds an options class, and a `target` callable that builds a `MetricSink` from a `SinkRun` and options.

A sink must not connect to its server before `open` is called. If the sink has a `package` attribute, a run requires
that Python package to be installed.
"""
declare_built_ins("sink", SINKS)
_UPLOADS = "working_dir_files"
"""The directory into which Ray unpacks a job's uploaded files. Ray deletes them when the job ends."""


def has_prometheus(sinks: Iterable[Plugin]) -> bool:
    return any(built_in_name("sink", sink.name) == "prometheus" for sink in sinks)


def active_sinks(config: RunConfig) -> tuple[Plugin, ...]:
    """Return `report.sinks`, with `prometheus` added in a Ray job unless `report.prometheus_in_jobs` is false.

    A cluster recipe cannot add the sink with an override, because that would replace the user's own trackers.
    """
    sinks = config.report.sinks
    is_wanted = is_ray_job() and config.report.prometheus_in_jobs
    return (*sinks, Plugin(name="prometheus")) if is_wanted and not has_prometheus(sinks) else sinks


def temporary_store_problems(sinks: Iterable[Plugin], folder: Path) -> list[str]:
    """Return an error message for each tracker whose files would be deleted when the Ray job ends.

    This affects trackers that write into Ray's temporary copy of the job's working directory.

    Args:
        sinks: the entries of `report.sinks`.
        folder: the driver's working directory.
    """
    if _UPLOADS not in folder.parts:
        return []
    problems = []
    for sink in sinks:
        tracker = built_in_name("sink", sink.name)
        lost = "so the metrics would be written to Ray's temporary job folder and deleted with it"
        if tracker == "mlflow" and (reason := relative_store_problem()):
            problems.append(
                f"report.sinks: mlflow: {reason}, {lost}. Set {URI} on the cluster's nodes to a server address or an "
                "absolute location, such as sqlite:////shared/mlflow.db."
            )
        if tracker == "tensorboard" and not Path(str(sink.options.get("log_dir", "/"))).is_absolute():
            problems.append(f"report.sinks: tensorboard: log_dir is a relative path, {lost}. Use an absolute path.")
    return problems
