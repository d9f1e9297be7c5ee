"""The read-only web server of `quorum inspect`. It listens on the loopback interface and accepts only GET requests."""

from __future__ import annotations

import sys
import threading
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from ...errors import ConfigError, DataError
from ...types import Role
from ..report.report_page import style
from .group_view import group_json
from .index import RunIndex, Selection
from .pages import STYLE_URL, compare_page, document, group_page, list_page, pair_page

_WAIT_SECONDS = 120.0
"""The longest time that a request waits while another page is being rendered."""
_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; form-action 'self'; base-uri 'none'; "
    "frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
_BACK = '<p><a href="/">back</a></p>'


class InspectServer(ThreadingHTTPServer):
    """Serves the pages of a run, and optionally of a comparison run, on 127.0.0.1. Port 0 selects a free port."""

    daemon_threads = True

    def __init__(self, run: Path, against: Path | None = None, port: int = 0) -> None:
        self.runs = [RunIndex(path) for path in (run, against) if path is not None]
        self.render_lock = threading.Lock()
        super().__init__(("127.0.0.1", port), _Handler)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore client disconnects and report all other errors."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)

    @property
    def url(self) -> str:
        """The URL of the start page, which lists the groups."""
        return f"http://127.0.0.1:{self.server_address[1]}/"

    def answer(self, target: str) -> str | None:
        """Render the page for a request target (path and query), or return None if the path is unknown.

        Raises:
            ConfigError, DataError: the request is invalid or the run's data cannot be read.
        """
        try:
            parts = urlsplit(target)
        except ValueError as error:
            raise DataError(f"Expected a URL path with an optional query, got {target!r}.") from error
        query = dict(parse_qsl(parts.query, keep_blank_values=True))
        if parts.path == "/":
            roles = self.runs[0].roles or [Role.TRAIN]
            return list_page(self.runs[0], Selection.parse({"role": roles[0].value, **query}))
        if parts.path == "/compare":
            return compare_page(self.runs, query)
        if parts.path == "/pair":
            return pair_page(self.runs, query.get("a", ""), query.get("b", ""))
        if parts.path in ("/group", "/group.json"):
            try:
                role, step, group = Role(query["role"]), int(query["step"]), int(query["group"])
                first = max(0, int(query.get("first", "0")))
            except (KeyError, ValueError) as error:
                raise DataError("Select a group by role, step and group, as in ?role=train&step=3&group=17.") from error
            if parts.path == "/group.json":
                return group_json(self.runs[0].of(role), step, group)
            return group_page(self.runs, role, step, group, first)
        return None


class _Handler(BaseHTTPRequestHandler):
    server: InspectServer
    timeout = 30

    def do_GET(self) -> None:
        if self.headers.get("Host", "").rsplit(":", 1)[0] not in ("127.0.0.1", "localhost", "[::1]"):
            self._send(403, document("Refused", "<p>This server accepts only requests addressed to localhost.</p>"))
        elif self.path == STYLE_URL:
            self._send(200, style(), "text/css")
        else:
            code, text = self._page()
            is_json = code == 200 and urlsplit(self.path).path.endswith(".json")
            self._send(code, text, "application/json" if is_json else "text/html")

    def _page(self) -> tuple[int, str]:
        if not self.server.render_lock.acquire(timeout=_WAIT_SECONDS):
            return 503, document("Busy", "<p>The server is still rendering another page. Reload in a moment.</p>")
        try:
            page = self.server.answer(self.path)
        except (ConfigError, DataError) as error:
            return 400, document("Invalid request", f'<p class="warning">{escape(str(error))}</p>{_BACK}')
        finally:
            self.server.render_lock.release()
        return (200, page) if page is not None else (404, document("Page not found", _BACK))

    def _send(self, code: int, text: str, kind: str = "text/html") -> None:
        data = text.encode("utf-8", "replace")
        self.send_response(code)
        for name, value in {**_HEADERS, "Content-Type": f"{kind}; charset=utf-8"}.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log, which would clutter the command's output."""
