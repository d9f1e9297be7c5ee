"""Handles Ctrl-C, SIGTERM and SIGHUP. A run stops immediately during startup, and at a safe point during training."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from types import FrameType, TracebackType
from typing import Any

from ..errors import Interrupted

HANDLED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_STOPPED_MESSAGE = "quorum: stopped by {}\n"
_STOPPING_MESSAGE = "stopping at the next safe point to save a checkpoint; a second signal stops now without saving"


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


@contextmanager
def _handled_by(handler: Any) -> Iterator[None]:
    """Install a handler for the stop signals within the context. SIGHUP stays ignored if `nohup` ignored it.

    Only the main thread can handle signals. In any other thread, the program's own handlers stay in place.
    """
    if not _is_main_thread():
        yield
        return
    ignores_sighup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    handled = [number for number in HANDLED if number != signal.SIGHUP or not ignores_sighup]
    before = {number: signal.signal(number, handler) for number in handled}
    try:
        yield
    finally:
        for number, usual in before.items():
            signal.signal(number, usual)


@contextmanager
def exit_on_signal() -> Iterator[None]:
    """Exit the process immediately if Ctrl-C, SIGTERM or SIGHUP arrives inside the `with` block.

    Commands use this while they import libraries, when there is nothing to save yet. Raising an exception during an
    import would produce a misleading error or a traceback.
    """
    owner = os.getpid()

    def end(signum: int, frame: FrameType | None) -> None:
        if os.getpid() == owner:
            with contextlib.suppress(OSError):
                os.write(2, _STOPPED_MESSAGE.format(signal.Signals(signum).name).encode())
        os._exit(128 + signum)

    with _handled_by(end):
        yield


@contextmanager
def signals_postponed() -> Iterator[None]:
    """Hold back Ctrl-C, SIGTERM and SIGHUP until the `with` block ends, and then handle them as usual.

    Even a repeated signal does not interrupt the block.
    """
    came: list[int] = []

    def handle() -> None:
        for signum in came:
            signal.raise_signal(signum)

    try:
        with _handled_by(lambda signum, _: came.append(signum)):
            yield
    except BaseException:
        with contextlib.suppress(Interrupted):  # report the original failure, not the signal
            handle()
        raise
    handle()


@contextmanager
def signals_blocked_in_children() -> Iterator[None]:
    """Make processes that are started in the `with` block, and their descendants, immune to stop signals.

    The stop signals are Ctrl-C, SIGTERM and SIGHUP. systemd, `timeout` and Slurm send such a signal to every process of
    a run. The workers must survive it, because the driver needs them to save a checkpoint. SIGKILL still ends them.

    The calling thread receives its own signals only after the block ends.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


DUPLICATE_SECONDS = 5.0
"""A second SIGTERM within this interval is ignored as a duplicate.

The driver can receive one SIGTERM twice: once directly, when all processes of a run are signalled, and once forwarded
by its parent process.
"""
RESEND_SECONDS = 0.1
"""The delay before a signal that arrived inside a finalizer is sent again."""
RESEND_TIMEOUT_SECONDS = 5.0


class StopSignals:
    """A context manager that turns Ctrl-C, SIGTERM and SIGHUP into the exception `Interrupted`.

    The exception is normally raised immediately. Inside a `deferred` block, it is postponed until the next call of
    `check`.

    A second signal is not postponed, so pressing Ctrl-C twice forces a stop. However, if the learner ranks are writing
    a checkpoint, they finish it first.
    """

    def __init__(self) -> None:
        self.signum: int | None = None
        self.notify: Callable[[str], object] = lambda text: os.write(2, f"\nquorum: {text}\n".encode())
        """Tells the user that a stop is postponed. It runs in the signal handler, where sys.stderr is unsafe."""
        self._deferring = False
        # Whether the last signal raised `Interrupted` immediately, instead of being postponed until `check`.
        self._was_raised = False
        self._was_repeated = False
        self._cleanup = ExitStack()
        self._usual_hook = sys.unraisablehook
        # Monotonic time of the last SIGTERM that was handled.
        self._last_sigterm_at = -math.inf

    def __enter__(self) -> StopSignals:
        self._cleanup.enter_context(_handled_by(self._handle))
        if _is_main_thread():
            self._cleanup.callback(setattr, sys, "unraisablehook", self._usual_hook)
            sys.unraisablehook = self._resend_if_discarded
        return self

    def __exit__(self, kind: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None) -> None:
        self._cleanup.close()
        self._raise_if_interrupted(exc)

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Raise `Interrupted` if a library converted a stop signal into another exception, such as an ImportError.

        The same conversion is applied to an exception that leaves the `StopSignals` context.
        """
        try:
            yield
        except Exception as exc:
            self._raise_if_interrupted(exc)
            raise

    def hidden_stop(self, exc: BaseException | None) -> Interrupted | None:
        """Return the stop that a library has converted into `exc`, or None if `exc` has another cause."""
        is_other = isinstance(exc, Exception) and not isinstance(exc, Interrupted)
        return Interrupted(self.signum) if is_other and self.signum is not None and self._was_raised else None

    def _raise_if_interrupted(self, exc: BaseException | None) -> None:
        if stop := self.hidden_stop(exc):
            raise stop from None

    def _handle(self, signum: int, frame: FrameType | None) -> None:
        if signum == signal.SIGTERM:
            if time.monotonic() - self._last_sigterm_at < DUPLICATE_SECONDS:
                return
            self._last_sigterm_at = time.monotonic()
        self._was_repeated = self.signum is not None
        self.signum = signum
        self._was_raised = not self._deferring or self._was_repeated
        if self._was_raised:
            raise Interrupted(signum)
        with contextlib.suppress(OSError):
            self.notify(_STOPPING_MESSAGE)

    def _resend_if_discarded(self, discarded: sys.UnraisableHookArgs) -> None:
        """Send the last signal again if it arrived inside a finalizer, where Python discards exceptions."""
        if not isinstance(discarded.exc_value, Interrupted) or self.signum is None:
            self._usual_hook(discarded)
            return
        timer = threading.Timer(RESEND_SECONDS, signal.pthread_kill, (threading.get_ident(), self.signum))
        # Forget the discarded signal, so that the new one counts as neither a duplicate nor a second signal.
        self._last_sigterm_at = -math.inf
        if not self._was_repeated:
            self.signum = None
        timer.start()
        # The signal must arrive before the handler is removed.
        self._cleanup.callback(timer.join, RESEND_TIMEOUT_SECONDS)

    def check(self) -> None:
        """Raise `Interrupted` if a stop signal has arrived. The training loop calls this at safe points."""
        if self.signum is not None:
            raise Interrupted(self.signum)

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Inside the `with` block, make Ctrl-C or SIGTERM raise `Interrupted` only at the next call of `check`.

        The caller should call `check` wherever it can stop without losing work.
        """
        self._deferring = True
        try:
            yield
        finally:
            self._deferring = False

    def ignored(self) -> AbstractContextManager[None]:
        """Return a context that ignores stop signals, for saving and shutting down after the first signal."""
        return _handled_by(signal.SIG_IGN)
