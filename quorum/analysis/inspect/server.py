"""The local web server of `quorum inspect` and `quorum review`, and the read-only routes of `quorum inspect`."""

from __future__ import annotations

import os
import secrets
import sys
import threading
import webbrowser
from abc import ABC, abstractmethod
from collections.abc import Callable
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from ...errors import ConfigError, DataError, ResourceError
from ...types import Role
from ...utils.terminal import print_escaped
from ..report.report_page import style
from .group_view import group_json
from .index import RunIndex, Selection
from .pages import (
    SCRIPT,
    SCRIPT_URL,
    STYLE_URL,
    compare_page,
    document,
    group_page,
    list_page,
    other_run_page,
    pair_page,
    refused_comparison_page,
    refused_filters_page,
)
from .step_numbers import with_stored_steps

_WAIT_SECONDS = 120.0
"""The longest time that a request waits while another page is being rendered."""
_POLL_SECONDS = 0.05
_TOKEN_BYTES = 16
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; form-action 'self'; base-uri 'none'; "
    "script-src 'self'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
_NO_TOKEN = (
    "This link lacks the server's token, so nothing was shown or saved. Open the whole link that the command printed. "
    "It changes at every start."
)
_NOT_FOUND = "<h1>Page not found</h1><p>This address names no page of this run.</p>"
_BACK = '<p><a href="./">back</a></p>'


class RefusedForm(Exception):  # noqa: N818
    """Answers a request with status 400 and the page that is the exception's argument."""


class LocalServer(ThreadingHTTPServer, ABC):
    """Serves pages on 127.0.0.1. Port 0 selects a free port. Raises ResourceError if the port cannot be used.

    Every path starts with a random token, which keeps out other users of the machine and other websites. Pages must
    therefore use relative links. A cookie would not do, because browsers send it to every port of a host.
    """

    daemon_threads = True
    start_page = ""
    """The relative URL that the printed link opens."""

    def __init__(self, port: int, handler: type[LocalHandler]) -> None:
        self.render_lock = threading.Lock()
        self.token = secrets.token_hex(_TOKEN_BYTES)
        self._unused_links: dict[str, str] = {}
        try:
            super().__init__(("127.0.0.1", port), handler)
        except OSError as error:
            raise ResourceError(
                f"Cannot listen on 127.0.0.1:{port} ({error}). Choose another port with --port."
            ) from error

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore client disconnects and report all other errors."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)

    @property
    def url(self) -> str:
        """The root URL, with the token."""
        return f"http://127.0.0.1:{self.server_address[1]}/{self.token}/"

    def single_use_url(self) -> str:
        """Return a URL that redirects to the start page once. Other users can read a browser's command line."""
        code = secrets.token_hex(_TOKEN_BYTES)
        self._unused_links[code] = f"/{self.token}/{self.start_page}"
        return self.url.replace(self.token, code)

    def redeem(self, code: str) -> str | None:
        """Return the start page's path if `code` is from a single-use URL that has not been used yet."""
        return self._unused_links.pop(code, None)

    @abstractmethod
    def answer(self, target: str) -> str | None:
        """Render the page for a request target (path and query), or return None if the path is unknown."""


def serve(server: LocalServer, *, open_browser: bool) -> None:
    """Print the server's URL, and answer requests until the user presses Ctrl-C or the server shuts itself down."""
    try:
        print_escaped(f"{server.url}{server.start_page} (press Ctrl-C to stop)", flush=True)
        if open_browser:
            webbrowser.open(server.single_use_url())
        server.serve_forever(_POLL_SECONDS)
    except KeyboardInterrupt:
        print_escaped("Server stopped.")
    finally:
        server.server_close()


class InspectServer(LocalServer):
    """Serves the pages of a run, and optionally of a comparison run. It accepts only GET requests."""

    def __init__(self, run: Path, against: Path | None = None, port: int = 0) -> None:
        paths = [Path(os.path.abspath(path)) for path in (run, against) if path is not None]
        shared = os.path.commonpath([path.parent for path in paths])
        self.runs = [RunIndex(path, str(path.relative_to(shared))) for path in paths]
        self.start_page = "" if against is None else "compare"
        self._role_to_index: Role | None = None
        self._is_indexed = False
        super().__init__(port, LocalHandler)

    def service_actions(self) -> None:
        """Index a further part of the run between two requests, once the first page has been rendered."""
        if self._role_to_index and not self._is_indexed and self.render_lock.acquire(blocking=False):
            try:
                self._is_indexed = not self.runs[0].index_part(self._role_to_index)
            except DataError:  # The next page shows the error.
                self._is_indexed = True
            finally:
                self.render_lock.release()

    def answer(self, target: str) -> str | None:
        """Render the page for a request target (path and query), or return None if the path is unknown.

        Raises:
            ConfigError, DataError: the request is invalid or the run's data cannot be read.
        """
        try:
            parts = urlsplit(target)
        except ValueError as error:
            raise DataError(f"Expected a URL path with an optional query, got {target!r}.") from error
        typed = dict(parse_qsl(parts.query, keep_blank_values=True))
        if parts.path == "/":
            return self._list_page(typed)
        if parts.path == "/compare":
            return self._compare_page(typed)
        query = with_stored_steps(typed)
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
            if query.get("run") == "1" and len(self.runs) > 1:
                return other_run_page(self.runs[1], role, step, group, first)
            return group_page(self.runs, role, step, group, first, query.get("list", ""))
        return None

    def _compare_page(self, typed: dict[str, str]) -> str:
        """Render the comparison. An invalid value in its form gives the form again."""
        try:
            return compare_page(self.runs, with_stored_steps(typed))
        except (ConfigError, DataError) as error:
            if "numbers" not in typed:
                raise
            raise RefusedForm(refused_comparison_page(self.runs, typed, str(error))) from error

    def _list_page(self, typed: dict[str, str]) -> str:
        """Render the list of groups. An invalid value in its form gives the form again."""
        self._role_to_index = first_role = next(iter(self.runs[0].roles), Role.TRAIN)
        try:
            selection = Selection.parse({"role": first_role.value, **with_stored_steps(typed)})
        except (ConfigError, DataError) as error:
            if "numbers" not in typed:
                raise
            raise RefusedForm(refused_filters_page(self.runs[0], typed, str(error))) from error
        return list_page(self.runs[0], selection)


class LocalHandler(BaseHTTPRequestHandler):
    """Answers GET requests with the pages of a `LocalServer`."""

    server: LocalServer
    timeout = 30

    @property
    def is_local(self) -> bool:
        """Whether the request is addressed to localhost. Other host names indicate a DNS rebinding attack."""
        return self.headers.get("Host", "").rsplit(":", 1)[0] in ("127.0.0.1", "localhost", "[::1]")

    def parse_request(self) -> bool:
        """Refuse a request of any method that lacks the token. Otherwise remove the token from `path`."""
        if not super().parse_request():
            return False
        given, slash, target = self.path.removeprefix("/").partition("/")
        has_token = secrets.compare_digest(given.encode(), self.server.token.encode())
        if not self.is_local:
            self.send(403, "This server accepts only requests addressed to localhost.", "text/plain")
        elif has_token and slash:
            self.path = f"/{target}"
            return True
        elif start := f"/{given}/" if has_token else self.server.redeem(given):
            self.send(303, "", location=start)
        else:
            self.send(403, _NO_TOKEN, "text/plain")
        return False

    def do_GET(self) -> None:
        if self.path == f"/{STYLE_URL}":
            self.send(200, style(), "text/css")
        elif self.path == f"/{SCRIPT_URL}":
            self.send(200, SCRIPT, "text/javascript")
        else:
            code, text = self.locked(lambda: self.server.answer(self.path))
            is_json = code == 200 and urlsplit(self.path).path.endswith(".json")
            self.send(code, text, "application/json" if is_json else "text/html")

    def locked(self, render: Callable[[], str | None]) -> tuple[int, str]:
        """Call `render` under the server's lock. Return status 200 and its result, or an error status and page."""
        if not self.server.render_lock.acquire(timeout=_WAIT_SECONDS):
            return 503, document("Busy", "<p>The server is still rendering another page. Reload in a moment.</p>")
        try:
            page = render()
        except RefusedForm as page_with_form:
            return 400, str(page_with_form)
        except (ConfigError, DataError) as error:
            return 400, document("Invalid request", f'<p class="warning">{escape(str(error))}</p>{_BACK}')
        finally:
            self.server.render_lock.release()
        return (200, page) if page is not None else (404, document("Page not found", _NOT_FOUND + _BACK))

    def send(self, code: int, text: str, kind: str = "text/html", location: str = "") -> None:
        """Send a response with the HTTP status `code` and the media type `kind`. `location` is a redirect's target."""
        data = text.encode("utf-8", "replace")
        self.send_response(code)
        for name, value in {**HEADERS, "Content-Type": f"{kind}; charset=utf-8"}.items():
            self.send_header(name, value)
        if location:
            self.send_header("Location", location)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log, which would clutter the command's output."""
