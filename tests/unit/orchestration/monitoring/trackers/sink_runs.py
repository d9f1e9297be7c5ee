"""Helpers for tests of metric sinks."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from quorum.orchestration.monitoring.metrics import METRICS
from quorum.orchestration.monitoring.run_status import GAUGES
from quorum.orchestration.monitoring.trackers import prometheus
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.monitoring.trackers.registry import SINKS
from quorum.orchestration.monitoring.trackers.sink import StepFacts
from tests.support.builders import run_config
from tests.support.captured_log import CapturedLog


def writer_for(path: Path, *sinks: Any, registry: Any = SINKS, tensorboard: bool = False) -> MetricsWriter:
    """Create a metrics writer for a run with the given sinks."""
    path.mkdir(exist_ok=True)
    config = run_config(path, report={"sinks": sinks, "tensorboard": tensorboard})
    return MetricsWriter(path, config, "abc123", registry)


def log(path: Path, *sinks: Any, failed: bool = False) -> list[str]:
    """Log two steps and then a late audit value for the first. Return the log messages that the writer emitted."""
    said = CapturedLog()
    writer = writer_for(path, *sinks)
    writer.log(0, 0, 0, {"learn/loss": 1.0, "learn/kl_mean": None})
    writer.observe(StepFacts(step=0, tokens_per_second={"s0": 5.0}, devices={"s0": "cpu"}, ages=[0, 1]))
    writer.log(1, 0, 0, {"learn/loss": float("nan"), "vote/agreement_mean": 0.5})
    writer.log(0, 0, 0, {"audit/label_accuracy": 0.9})
    writer.close(failed)
    return said


def places(path: Path) -> Any:
    return json.loads((path / "sinks.json").read_text())


def table_size(path: Path) -> int:
    return (path / "metrics.jsonl").stat().st_size


def exported_names() -> set[str]:
    """Return the names of all Prometheus series of a run, with Ray's prefix and the histogram suffixes."""
    own = (prometheus.SAMPLER_TOKENS, prometheus.SAMPLER_GROUPS, prometheus.QUEUE_DEPTH, prometheus.STEP)
    names = {*map(prometheus.gauge_name, [*METRICS, *GAUGES]), *own}
    names |= {
        name + end for name in (prometheus.STALENESS, prometheus.TRANSFER) for end in ("_bucket", "_sum", "_count")
    }
    return {f"ray_{name}" for name in names}
