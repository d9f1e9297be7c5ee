"""Tests of the timing of a rank's forward, backward and optimizer work."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch")

from quorum.learner.spans import SpanRecorder  # noqa: E402


def test_spans_are_named_in_profiles_and_timed_only_while_recording() -> None:
    recorder = SpanRecorder(torch.device("cpu"))
    with torch.profiler.profile() as profile:
        with recorder.span("optimizer"):
            recorder.begin()
        for name in ("forward", "backward"):
            with recorder.span(name):
                torch.ones(2).sum()
    forward, backward = recorder.take()
    assert (forward.name, backward.name) == ("forward", "backward")
    assert 0 <= forward.began < forward.ended <= backward.began < backward.ended
    assert {"optimizer", "forward", "backward"} <= {event.name for event in profile.events()}
    assert recorder.take() == ()


def test_a_gpu_is_timed_by_events_and_waited_for_only_after_the_step(monkeypatch: pytest.MonkeyPatch) -> None:
    recorded: list[Event] = []

    class Event:
        def __init__(self, *, enable_timing: bool) -> None:
            assert enable_timing
            self.is_complete = False

        def record(self) -> None:
            recorded.append(self)

        def synchronize(self) -> None:
            for event in recorded[: recorded.index(self) + 1]:
                event.is_complete = True

        def elapsed_time(self, end: Event) -> float:
            assert self.is_complete and end.is_complete, "CUDA raises an error for an unfinished event"
            return 500.0 * (recorded.index(end) - recorded.index(self))

    monkeypatch.setattr(torch.cuda, "Event", Event)
    recorder = SpanRecorder(torch.device("cuda"))
    recorder.begin()
    for name in ("forward", "backward"):
        with recorder.span(name):
            pass
    assert not any(event.is_complete for event in recorded)
    assert recorder.take() == (("forward", 0.5, 1.0), ("backward", 1.5, 2.0))
