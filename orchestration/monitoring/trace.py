"""Writes step timelines in the Chrome trace event format, which Perfetto can open.

A timeline shows when the driver, the learner and each sampler worked or waited. All times use the driver's clock. The
generation of a prompt's completions is shown as ending when the driver received them. The start of that interval is its
end minus the generation time that the sampler reported. A rank's work is placed relative to the moment at which the
driver sent it the step.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from quorum.types import GroupKey, Role, RolloutMetadata
from quorum.utils.storage import storage_errors, write_atomic

DIRECTORY = "trace"
SAMPLER_WAITS = {
    "rollout": "waits for other samplers",
    "vote": "waits for the vote",
    "learn": "waits for the learner",
    "sleep": "frees its memory",
    "offload": "waits for the learner's memory",
    "wake": "allocates its memory",
    "sync": "gets weights",
    "check": "weight check",
    "wait": "waits for the driver",
}
"""Maps each driver phase to the timeline label of a sampler that is idle during that phase."""
LEARNER_ACTIVITIES = {
    "rollout": "waits for samplers",
    "vote": "waits for the vote",
    "learn": "learn",
    "sleep": "waits for the samplers' memory",
    "offload": "frees its memory",
    "wake": "waits for samplers",
    "sync": "sends weights",
    "check": "weight check",
    "wait": "waits for the driver",
}
DRIVER, FIRST_SAMPLER = 1, 10
"""Process IDs in the trace. Samplers are numbered upward from FIRST_SAMPLER."""
PHASES, LEARNER, WAITS = 1, 2, 1
"""Thread IDs in the trace. The trace viewer shows each thread as one horizontal track.

- PHASES: the driver's track, which shows the phases of a step.
- LEARNER: the learner's track, which appears under the driver's process. The ranks' tracks use higher IDs.
- WAITS: each sampler's track for idle time. The sampler's tracks for generation use higher IDs.
"""


class Span(NamedTuple):
    """A named time interval, in seconds on the driver's monotonic clock."""

    name: str
    began: float
    ended: float
    about: Mapping[str, Any] | None = None
    """Additional fields that the trace viewer shows for the interval."""


@dataclass(frozen=True, slots=True)
class StepSpan:
    """The start and end time of one step, with its phases and samplers."""

    step: int
    began: float
    ended: float
    phases: Sequence[Span]
    """The phases of the step, such as rollout and learn, in chronological order and without overlap.

    The timeline shows gaps between them as `wait`.
    """
    samplers: Sequence[str] = ()
    """The IDs of all samplers present during the step, including idle ones."""
    ranks: Sequence[Sequence[Span]] = ()
    """The work of each learner rank, such as its forward and backward passes."""


@dataclass
class Tracer:
    """Writes a timeline for every Nth training step.

    If completions are still being generated when the step ends, the timeline is written up to one step later, so that
    it can include them.
    """

    run_path: Path
    every: int
    origin: float = field(default_factory=time.monotonic)
    """The time zero of the timelines, in seconds on the monotonic clock."""
    groups: list[tuple[str, Span]] = field(default_factory=list)
    """When each recent prompt's completions were generated, as (sampler ID, time interval) pairs.

    An interval is kept as long as it may appear in a timeline that has not been written yet.
    """
    _pending: list[tuple[Path, StepSpan]] = field(default_factory=list)

    def note_receipt(self, key: GroupKey, receipt: RolloutMetadata) -> None:
        """Record the generation interval of one prompt's completions, which have just arrived from a sampler."""
        now = time.monotonic()
        name = f"{'' if key.role is Role.TRAIN else f'{key.role.value} '}group {key.group_id}"
        about = {"group_id": key.group_id, "role": key.role.value, "num_tokens": receipt.num_tokens}
        self.groups.append((receipt.sampler_id, Span(name, now - receipt.seconds, now, about)))

    def end_step(self, name: str, span: StepSpan, num_running: int) -> None:
        """Record the end of a step and write the timelines that are ready.

        Args:
            name: the name of the step's trace file, without the extension.
            span: the timing of the step.
            num_running: the number of prompts still generating. If there are any, the timeline is written a step later.

        Raises:
            StorageError: the file cannot be written.
        """
        ready = self._pending
        self._pending = [(self.run_path / DIRECTORY / f"{name}.json", span)] if span.step % self.every == 0 else []
        if not num_running:
            ready, self._pending = ready + self._pending, []
        for path, done in ready:
            with storage_errors(path):
                path.parent.mkdir(exist_ok=True)
            write_atomic(path, json.dumps(step_trace(done, self.groups, self.origin)))
        kept_from = min((pending.began for _, pending in self._pending), default=span.ended)
        self.groups = [(sampler, group) for sampler, group in self.groups if group.ended > kept_from]


def step_trace(step: StepSpan, groups: Iterable[tuple[str, Span]], origin: float) -> dict[str, Any]:
    """Build the timeline of one step in the Chrome trace event format.

    Args:
        step: the step's timing, phases and samplers.
        groups: when each prompt's completions were generated, as (sampler ID, interval) pairs. Intervals that overlap
            this step are shown in full, and the others are ignored.
        origin: the time zero of the timeline, in seconds.

    Returns:
        A trace object with times in microseconds. Events on a track are either nested or disjoint. For the driver, the
        learner and each sampler, the events cover the whole step without gaps.
    """
    waits = [Span("wait", *gap) for gap in _uncovered_intervals(step.phases, step)]
    phases = sorted([*(phase for phase in step.phases if phase.ended > phase.began), *waits], key=lambda p: p.began)
    by_sampler: dict[str, list[Span]] = {sampler: [] for sampler in step.samplers}
    for sampler, group in sorted(groups, key=lambda one: one[1].began):
        if group.ended > step.began and group.began < step.ended:
            by_sampler.setdefault(sampler, []).append(group)
    events: list[dict[str, Any]] = []

    def track(pid: int, process: str, tid: int, thread: str, spans: Iterable[Span]) -> None:
        for name, about in (("process_name", {"name": process}), ("process_sort_index", {"sort_index": pid})):
            events.append({"ph": "M", "name": name, "pid": pid, "args": about})
        events.append({"ph": "M", "name": "thread_name", "pid": pid, "tid": tid, "args": {"name": thread}})
        for span in spans:
            # Round the endpoints, not the duration, so that adjacent events still touch and nested events stay nested.
            began, ended = (round(1e6 * (at - origin)) for at in (span.began, span.ended))
            event = {"name": span.name, "ph": "X", "ts": began, "dur": ended - began, "pid": pid, "tid": tid}
            events.append(event | ({"args": span.about} if span.about else {}))

    whole = Span(f"step {step.step}", step.began, step.ended, {"step": step.step})
    track(DRIVER, "driver and learner", PHASES, "driver", [whole, *phases])
    done = [phase._replace(name=LEARNER_ACTIVITIES[phase.name]) for phase in phases]
    track(DRIVER, "driver and learner", LEARNER, "learner", done)
    for rank, work in enumerate(step.ranks):
        track(DRIVER, "driver and learner", LEARNER + 1 + rank, f"rank {rank}", work)
    for pid, (sampler, own) in enumerate(sorted(by_sampler.items()), FIRST_SAMPLER):
        idle = [
            Span(SAMPLER_WAITS[phase.name], max(phase.began, began), min(phase.ended, ended))
            for began, ended in _uncovered_intervals(own, step)
            for phase in phases
            if max(phase.began, began) < min(phase.ended, ended)
        ]
        track(pid, f"sampler {sampler}", WAITS, "waits", idle)
        for number, lane in enumerate(_assign_tracks(own), 1):
            track(pid, f"sampler {sampler}", WAITS + number, f"groups {number}", lane)
    return {"traceEvents": events, "displayTimeUnit": "ms", "otherData": {"step": step.step}}


def _uncovered_intervals(spans: Iterable[Span], step: StepSpan) -> Iterator[tuple[float, float]]:
    """Yield the intervals of the step that no span covers. The spans must be sorted by start time."""
    at = step.began
    for span in [*spans, Span("", step.ended, step.ended)]:
        if span.began > at:
            yield at, span.began
        at = max(at, span.ended)


def _assign_tracks(groups: Iterable[Span]) -> list[list[Span]]:
    """Distribute time intervals over as few timeline tracks as possible, with no overlap within a track."""
    lanes: list[list[Span]] = []
    for group in groups:
        free = next((lane for lane in lanes if lane[-1].ended <= group.began), None)
        if free is None:
            lanes.append([group])
        else:
            free.append(group)
    return lanes
