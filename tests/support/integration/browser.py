"""Runs headless Chromium to get a page's rendered DOM or a screenshot, or to operate a page."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import pytest

_SECONDS = 60.0


def _command(tmp_path: Path, *arguments: str) -> list[str]:
    """Return the command that starts Chromium. If it is not installed, skip the test, or fail it in CI."""
    program = shutil.which("chromium")
    if program is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(
            "no chromium on PATH: apt-get install chromium"
        )
    base = ["--headless=new", "--no-sandbox", "--disable-gpu", f"--user-data-dir={tmp_path / 'profile'}"]
    return [program, *base, *arguments]


def chromium(tmp_path: Path, *arguments: str) -> str:
    """Run Chromium and return its output."""
    command = _command(tmp_path, *arguments)
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, start_new_session=True
    ) as browser:
        try:
            return browser.communicate(timeout=_SECONDS)[0]
        finally:
            if browser.poll() is None:
                os.killpg(browser.pid, signal.SIGKILL)


def picture(scratch: Path, url: str, path: Path, height: int = 900) -> bytes:
    """Write a screenshot 1280 pixels wide to `path` and return its bytes. Fail if the browser wrote none."""
    chromium(scratch, f"--window-size=1280,{height}", f"--screenshot={path}", url)
    assert path.is_file(), f"the browser took no picture of {url}"
    return path.read_bytes()


class Tab:
    """A browser tab that is controlled through the DevTools protocol, over the browser's stdin and stdout."""

    def __init__(self, browser: subprocess.Popen[bytes], url: str) -> None:
        self._browser, self._received, self._last_id, self._session = browser, b"", 0, {}
        target = self.call("Target.createTarget", url=url)
        self._session = self.call("Target.attachToTarget", flatten=True, **target)

    def call(self, method: str, **params: Any) -> dict[str, Any]:
        """Call a DevTools method and return its result, which is empty if the call failed."""
        self._last_id += 1
        request = {"id": self._last_id, "method": method, "params": params, **self._session}
        self._browser.stdin.write(json.dumps(request).encode() + b"\0")
        while True:
            while b"\0" not in self._received:
                assert wait([self._browser.stdout], _SECONDS), f"no reply to {method}"
                assert (data := self._browser.stdout.read(1 << 16)), "the browser has exited"
                self._received += data
            message, _, self._received = self._received.partition(b"\0")
            if (reply := json.loads(message)).get("id") == self._last_id:
                return reply.get("result", {})

    def evaluate(self, expression: str) -> Any:
        """Return the value of a JavaScript expression in the page."""
        return self.call("Runtime.evaluate", expression=expression, returnByValue=True).get("result", {}).get("value")

    def press(self, key: str) -> None:
        """Press and release a key, such as "1" or "Enter"."""
        for kind in ("keyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=kind, key=key)

    def click(self, selector: str, delays: Sequence[float] = (0.0,)) -> None:
        """Click the middle of an element once per delay in seconds, as one multiple click without moving the mouse."""
        box = self.evaluate(f"document.querySelector({json.dumps(selector)}).getBoundingClientRect().toJSON()")
        place = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        for count, delay in enumerate(delays, 1):
            time.sleep(delay)
            for kind in ("mousePressed", "mouseReleased"):
                self.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=count, **place)

    def reload(self) -> None:
        """Reload the page, and wait until the old one is gone."""
        self.evaluate("window.isOld = true; location.reload()")
        self.wait_until("!window.isOld")

    def wait_until(self, condition: str) -> None:
        """Wait until the page has loaded and a JavaScript expression is true."""
        deadline = time.monotonic() + _SECONDS
        while not self.evaluate(f"document.readyState === 'complete' && ({condition})"):
            assert time.monotonic() < deadline, f"{condition} is false in {self.evaluate('document.body.innerText')!r}"
            time.sleep(0.05)

    def wait_for_heading(self, text: str) -> None:
        """Wait until a page whose first heading is `text` has loaded and accepts input."""
        heading = "document.querySelector('h1')?.textContent"
        self.wait_until(f"{heading} === {json.dumps(text)} && !document.getAnimations().length")


@contextmanager
def open_tab(tmp_path: Path, url: str) -> Iterator[Tab]:
    """Open `url` in Chromium, and end the browser on exit."""
    # Chromium reads commands from file descriptor 3 and replies on descriptor 4.
    command = ["sh", "-c", 'exec "$@" 3<&0 4>&1 >/dev/null 2>&1', "sh", *_command(tmp_path, "--remote-debugging-pipe")]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0, start_new_session=True) as browser:
        try:
            yield Tab(browser, url)
        finally:
            os.killpg(browser.pid, signal.SIGKILL)
