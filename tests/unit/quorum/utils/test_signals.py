"""Signals and deadlines."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator

import pytest

from quorum.errors import Interrupted
from quorum.utils.deadline import poll, run_within
from quorum.utils.signals import HANDLED, StopSignals, signals_postponed


@pytest.fixture(autouse=True)
def handlers() -> Iterator[None]:
    """Check that the original signal handlers are restored after the test."""
    before = {number: signal.getsignal(number) for number in HANDLED}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("number", HANDLED)
def test_first_signal_is_deferred_and_second_is_immediate(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorum.utils.signals.DUPLICATE_SECONDS", 0.0)
    with StopSignals() as signals:
        with pytest.raises(Interrupted), signals.deferred():
            signal.raise_signal(number)
            signals.check()
        with pytest.raises(Interrupted), signals.deferred():  # the checkpoint that follows
            signal.raise_signal(number)
            pytest.fail("the second one has to end it at once")


def test_duplicate_sigterm_does_not_interrupt_the_checkpoint() -> None:
    """systemd signals both the supervisor and the driver, and the supervisor also forwards the signal."""
    has_saved = False
    with pytest.raises(Interrupted), StopSignals() as signals:
        with pytest.raises(Interrupted), signals.deferred():
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
            signals.check()
        with signals.deferred():
            signal.raise_signal(signal.SIGTERM)
            has_saved = True
        signals.check()
    assert has_saved


def swallow() -> None:
    """Mimic a library whose import is interrupted by a signal."""
    try:
        signal.raise_signal(signal.SIGTERM)
    except Exception:  # noqa: BLE001 - mimics such a library
        raise ModuleNotFoundError("requirements are missing") from None


def test_signal_converted_by_a_library_still_raises_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorum.utils.signals.DUPLICATE_SECONDS", 0.0)
    with pytest.raises(Interrupted, match="SIGTERM"), StopSignals() as signals, signals.translate_errors():
        swallow()
    with pytest.raises(Interrupted, match="SIGTERM"), StopSignals():
        swallow()
    with pytest.raises(Interrupted, match="SIGTERM"), StopSignals() as signals, signals.deferred():
        signal.raise_signal(signal.SIGTERM)
        swallow()  # the second signal is raised immediately


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_during_imports_exits_immediately_with_one_line(number: int) -> None:
    """A half-imported library must not be able to swallow the signal or turn it into another error."""
    code = (
        "import signal\nfrom quorum.utils.signals import exit_on_signal\nwith exit_on_signal():\n"
        f"    try: signal.raise_signal({number:d})\n    except BaseException: pass\n    print('goes on')"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    said = f"quorum: stopped by {signal.Signals(number).name}\n"
    assert (done.returncode, done.stdout, done.stderr) == (128 + number, "", said)


def test_failure_while_saving_a_stopped_run_is_reported() -> None:
    with pytest.raises(OSError, match="disk full"), StopSignals() as signals, signals.translate_errors():
        with pytest.raises(Interrupted), signals.deferred():
            signal.raise_signal(signal.SIGINT)
            signals.check()
        raise OSError("disk full")


def test_a_run_under_nohup_outlives_its_terminal() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    with StopSignals() as signals:
        signal.raise_signal(signal.SIGHUP)
        signals.check()


def test_a_call_that_returns_in_time_gives_its_value_or_its_error() -> None:
    assert run_within(5, lambda: 7, "a call") == 7
    assert run_within(5, lambda: None, "a call") is None
    with pytest.raises(ZeroDivisionError):
        run_within(5, lambda: 1 / 0, "a call")


def test_hanging_call_times_out_with_its_name() -> None:
    release = threading.Event()
    began = time.monotonic()
    with pytest.raises(TimeoutError, match=r"joining epoch 3 took more than 0\.05 s"):
        run_within(0.05, lambda: release.wait(30), "joining epoch 3")
    release.set()
    assert time.monotonic() - began < 25


def test_poll_waits_until_the_condition_is_true() -> None:
    answers = iter([False, False, True, False])
    poll(lambda: next(answers), 5, "the broadcast")
    assert len(list(answers)) == 1


class Finalized:
    def __init__(self, action):
        self.action = action

    def __del__(self):
        self.action()


@pytest.mark.parametrize("number", HANDLED)
@pytest.mark.parametrize("keeps_working", [True, False])
def test_a_signal_inside_a_finalizer_stops_the_work_without_a_traceback(number, keeps_working, monkeypatch):
    printed, handler = [], signal.getsignal(number)
    monkeypatch.setattr(sys, "unraisablehook", printed.append)
    with pytest.raises(Interrupted, match=number.name), StopSignals():
        Finalized(lambda: 1 / 0)
        Finalized(lambda: signal.raise_signal(number))
        if keeps_working:
            time.sleep(10)
            pytest.fail("the signal was lost")
    assert [one.exc_type for one in printed] == [ZeroDivisionError]
    assert (sys.unraisablehook, signal.getsignal(number)) == (printed.append, handler)


def test_a_first_signal_inside_a_finalizer_does_not_count_as_a_second_one():
    with StopSignals() as signals:
        Finalized(lambda: signal.raise_signal(signal.SIGINT))
        with signals.deferred():
            deadline = time.monotonic() + 10
            while signals.signum is None:
                assert time.monotonic() < deadline, "the signal was not sent again"
                time.sleep(0.01)
            time.sleep(0.3)
        with pytest.raises(Interrupted):
            signals.check()


def test_run_in_a_thread_leaves_the_programs_handlers_alone() -> None:
    def handlers_in_a_run() -> list[object]:
        with StopSignals() as signals, signals.deferred(), signals_postponed(), signals.ignored():
            return [sys.unraisablehook, *map(signal.getsignal, HANDLED)]

    assert run_within(60, handlers_in_a_run, "the run") == [sys.unraisablehook, *map(signal.getsignal, HANDLED)]
