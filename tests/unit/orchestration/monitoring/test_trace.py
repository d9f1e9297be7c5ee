"""Tests of step timelines: the trace events are valid, properly nested, and add up to the step."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from typing import Any

from quorum.orchestration.monitoring.trace import Span, StepSpan, Tracer, step_trace
from quorum.types import GroupKey, Role, RolloutMetadata
from tests.support.builders import make_group

STEP = StepSpan(
    step=3,
    began=100.0,
    ended=110.0,
    phases=[
        Span("rollout", 100.1, 104.0),
        Span("vote", 104.0, 105.0),
        Span("learn", 105.25, 108.0),
        Span("sync", 108.0, 109.5),
    ],
    samplers=["a", "b", "idle"],
)
GROUPS = [
    ("a", Span("group 1", 99.0, 102.0)),
    ("a", Span("group 2", 100.5, 103.0)),
    ("a", Span("group 3", 102.0, 102.5)),
    ("b", Span("group 4", 100.2, 104.0)),
    ("b", Span("group 5", 90.0, 99.0)),
]


def by_track(trace: dict[str, Any]) -> dict[tuple[str, str], list[dict[str, Any]]]:
    events = trace["traceEvents"]
    names = {
        (e["pid"], e.get("tid")): e["args"]["name"] for e in events if e["name"] in ("process_name", "thread_name")
    }
    tracks = defaultdict(list)
    for event in events:
        if event["ph"] == "X":
            tracks[names[event["pid"], None], names[event["pid"], event["tid"]]].append(event)
    return tracks


def total(events: list[dict[str, Any]]) -> int:
    return sum(event["dur"] for event in events)


def test_events_on_each_track_are_nested_or_disjoint() -> None:
    trace = json.loads(json.dumps(step_trace(STEP, GROUPS, 90.0)))
    for events in by_track(trace).values():
        spans = sorted(((e["ts"], e["ts"] + e["dur"]) for e in events), key=lambda s: (s[0], -s[1]))
        open_ends: list[int] = []
        for began, ended in spans:
            assert isinstance(began, int) and ended > began
            while open_ends and open_ends[-1] <= began:
                open_ends.pop()
            assert not open_ends or ended <= open_ends[-1], "overlaps without being nested"
            open_ends.append(ended)


def test_idle_time_is_labeled_by_the_driver_phase() -> None:
    tracks = by_track(step_trace(STEP, GROUPS, 90.0))
    assert [(e["name"], e["dur"]) for e in tracks["sampler a", "waits"]] == [
        ("waits for other samplers", 1_000_000),
        ("waits for the vote", 1_000_000),
        ("waits for the driver", 250_000),
        ("waits for the learner", 2_750_000),
        ("gets weights", 1_500_000),
        ("waits for the driver", 500_000),
    ]
    lanes = [e["name"] for e in tracks["sampler a", "groups 1"]], [e["name"] for e in tracks["sampler a", "groups 2"]]
    assert lanes == (["group 1", "group 3"], ["group 2"])
    assert [e["name"] for e in tracks["sampler b", "groups 1"]] == ["group 4"], "earlier groups must be omitted"


def test_timeline_waits_one_step_for_running_groups(tmp_path: Path) -> None:
    tracer = Tracer(tmp_path, every=1, origin=0.0)
    tracer.end_step("step-0", StepSpan(0, 0.0, 10.0, []), num_running=1)
    assert not (tmp_path / "trace").exists()
    tracer.groups.append(("a", Span("group 1", 8.0, 12.0)))
    tracer.end_step("step-1", StepSpan(1, 10.0, 20.0, []), num_running=0)
    for name in ("step-0", "step-1"):
        tracks = by_track(json.loads((tmp_path / "trace" / f"{name}.json").read_text()))
        assert total(tracks["sampler a", "groups 1"]) == 4_000_000
        assert total(tracks["sampler a", "waits"]) == 8_000_000


def test_only_every_nth_step_is_written(tmp_path: Path) -> None:
    tracer = Tracer(tmp_path, every=2, origin=0.0)
    for step in range(4):
        tracer.end_step(f"step-{step}", StepSpan(step, float(step), step + 1.0, []), 0)
    assert sorted(path.name for path in (tmp_path / "trace").iterdir()) == ["step-0.json", "step-2.json"]


def test_group_is_recorded_with_its_sampler_and_reported_duration(tmp_path: Path) -> None:
    tracer = Tracer(tmp_path, every=1)
    receipt = RolloutMetadata.of(make_group([[1, 2]]), sampler_id="a", num_prefilled_tokens=1, seconds=3.0)
    tracer.note_receipt(GroupKey(0, Role.TEACHER, 7), receipt)
    ((sampler, span),) = tracer.groups
    assert (sampler, span.name) == ("a", "teacher group 7") and span.ended - span.began == 3.0


def test_each_rank_has_a_track_with_its_work() -> None:
    work = [Span("forward", 105.5, 106.0), Span("backward", 106.0, 107.0), Span("optimizer", 107.0, 107.5)]
    tracks = by_track(step_trace(replace(STEP, ranks=[work, work[:2]]), GROUPS, 90.0))
    assert [event["name"] for event in tracks["driver and learner", "rank 0"]] == ["forward", "backward", "optimizer"]
    assert total(tracks["driver and learner", "rank 1"]) == 1_500_000
