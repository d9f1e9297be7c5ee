"""The interface of metric sinks: experiment trackers that receive a run's metrics in addition to `metrics.jsonl`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from .completions import VotedCompletion

Kept = dict[str, str]
"""Data that an experiment tracker needs to continue a run after a resume, such as the run's ID on its server."""


@dataclass(frozen=True, slots=True)
class SinkRun:
    """Describes a training run to an experiment tracker."""

    path: Path
    """The run directory."""
    run_id: str
    config: Mapping[str, Any] = field(default_factory=dict)
    """The run's configuration as JSON-compatible values. It contains no credentials."""
    kept: Kept = field(default_factory=dict)
    """Data saved from the previous connection to this tracker, such as the run's ID there. Empty for a new run."""

    @property
    def name(self) -> str:
        """The run's display name, which is normally the name of its directory.

        A run in a directory such as `lr-sweep/high/seed-0`, as `quorum experiment` creates, is `lr-sweep-high-seed-0`.
        """
        is_of_arm = self.path.name.startswith("seed-")
        return "-".join(self.path.absolute().parts[1:][-3:]) if is_of_arm else self.path.name


@dataclass(frozen=True, slots=True)
class StepFacts:
    """Detailed measurements of one step, per sampler and per prompt, that do not fit into a row of scalar metrics."""

    step: int
    tokens_per_second: Mapping[str, float] = field(default_factory=dict)
    """Each sampler's completion tokens in this step, divided by the generation time in seconds."""
    devices: Mapping[str, str] = field(default_factory=dict)
    """Each sampler's device type: cpu or cuda."""
    queue_depth: int = 0
    """The number of prompts waiting for a sampler at the end of the step."""
    running_groups: Mapping[str, int] = field(default_factory=dict)
    """The number of prompts that each sampler is working on at the end of the step, by sampler ID."""
    ages: Sequence[int] = ()
    """The staleness of each prompt's completions: how many policy versions they lag behind the learner."""
    transfer_seconds: float | None = None
    """The duration of the weight transfer, or None if no weights were sent."""

    @property
    def rates(self) -> dict[str, float]:
        """Each sampler's throughput as a separate metric, named `sampler/NAME_tokens_per_second`.

        This is for trackers that do not support tags on a metric.
        """
        return {f"sampler/{name}_tokens_per_second": rate for name, rate in self.tokens_per_second.items()}


class MetricSink(Protocol):
    """An experiment tracker that receives a run's metrics.

    All methods are called from one dedicated thread, so they may block or raise. After an error, the sink is opened
    again and receives the failed row again.
    """

    def open(self) -> Kept:
        """Connect to the tracker, or reconnect after an error.

        Returns:
            Data that identifies the run in the tracker, such as an ID. After a resume, the sink gets this data back as
            `SinkRun.kept`. The result also determines which rows of `metrics.jsonl` the sink receives:

            - If it is empty: the rows written since the run last started or resumed.
            - If it equals the previous result: the rows that the sink has not received yet.
            - Otherwise: all rows, from the start of the file.
        """
        ...

    def write(self, step: int, values: Mapping[str, float]) -> None:
        """Log a step's metric values, by name. No value is None.

        A step can arrive more than once and out of order. For example, a step's ground-truth scores can arrive after
        later steps. If a step is repeated after a resume, its new values replace the earlier ones.
        """
        ...

    def observe(self, facts: StepFacts) -> None:
        """Log a step's detailed measurements, such as each sampler's throughput. A tracker may ignore them."""
        ...

    def close(self, is_failed: bool) -> None:
        """Close the tracker when training ends or restarts. `is_failed` says whether an error was the cause."""
        ...


@runtime_checkable
class CompletionSink(Protocol):
    """An experiment tracker that can also show text."""

    def write_completions(self, step: int, rows: Sequence[VotedCompletion]) -> None:
        """Log a few completions of the evaluation after `step` steps. `report.tracked_prompts` turns this on."""
        ...
