"""Tests that the inbox delivers the results of Ray calls to the polling thread."""

from __future__ import annotations

import signal
import threading
import time
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from quorum.utils import inbox as module
from quorum.utils.inbox import Inbox


@pytest.mark.parametrize(("number", "at_once"), [(300, ["first", "second"]), (3, ["first"])])
def test_replies_are_batched_when_many_calls_are_pending(monkeypatch, number, at_once) -> None:
    """The second reply arrives during the inbox's short sleep."""
    inbox, handled, futures = Inbox(), [], [Future() for _ in range(number)]
    monkeypatch.setattr(module.time, "sleep", lambda seconds: futures[1].set_result("second"))
    for future in futures:
        ref = SimpleNamespace(future=lambda future=future: future)
        inbox.expect(ref, lambda value, error: handled.append(value or error))
    futures[0].set_result("first")
    inbox.process_replies(1.0)
    assert handled == at_once


def test_wait_ends_although_a_signal_handler_outlasts_its_timeout() -> None:
    inbox, handled, future = Inbox(), [], Future()
    inbox.expect(SimpleNamespace(future=lambda: future), lambda value, error: handled.append(value))
    interrupt = threading.Timer(0.02, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1))
    late_reply = threading.Timer(20, future.set_result, ("late",))
    usual = signal.signal(signal.SIGUSR1, lambda *_: time.sleep(0.3))
    try:
        interrupt.start()
        late_reply.start()
        inbox.process_replies(0.2)
    finally:
        late_reply.cancel()
        interrupt.join(20)
        signal.signal(signal.SIGUSR1, usual)
    assert handled == []
