"""Tests that every route of `quorum inspect` and `quorum review` needs the token in the printed link."""

from __future__ import annotations

import re
from collections.abc import Iterator
from html import unescape
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode, urljoin, urlsplit

import pytest

import quorum
from quorum.analysis.inspect.server import InspectServer, LocalServer, serve
from quorum.analysis.review.page import ReviewServer
from tests.support.review_builder import changes, greedy_run, running, serving


@pytest.fixture(params=["inspect", "review"])
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LocalServer]:
    run = greedy_run(tmp_path, changes(gained=2))
    opened = quorum.review(run)
    opened.judge_with_references()
    with running(InspectServer(run, run) if request.param == "inspect" else ReviewServer(opened)) as made:
        yield made


def ask(server: LocalServer, target: str, form: str | None = None) -> tuple[int, str, str | None]:
    connection = HTTPConnection(*server.server_address, timeout=30)
    connection.request("GET" if form is None else "POST", target, form)
    response = connection.getresponse()
    return response.status, response.read().decode(), response.getheader("Location")


def test_every_linked_route_opens_with_the_token_and_with_nothing_else(server: LocalServer) -> None:
    targets = [urlsplit(server.url).path]
    for target in targets:  # The list grows with the links that are found.
        code, page, location = ask(server, target)
        if location:  # The review's start page leads to the next prompt or the result.
            code, page, _ = ask(server, urljoin(target, location))
        assert code == 200, target
        links = {urljoin(target, unescape(link)) for link in re.findall(r'(?:href|src|action)="([^"]*)"', page)}
        targets += sorted(links - set(targets))
        for wrong in ("", "/", f"/{server.token[:-1]}", f"/{server.token}0", "/%C3%A9"):
            code, text, _ = ask(server, target.replace(f"/{server.token}", wrong))
            assert code == 403 and "link that the command printed" in text and server.token not in text
    routes = {urlsplit(target).path.rpartition("/")[2] for target in targets}
    assert routes >= {"style.css", "group", "group.json", "compare"} or routes >= {"review.js", "prompt-1"}


def test_form_without_the_token_stores_nothing(tmp_path: Path) -> None:
    opened = quorum.review(greedy_run(tmp_path, changes(gained=2)))
    form = urlencode({"prompt": opened.selected[0].key, "action": "none"})
    with serving(opened) as earlier, serving(opened) as server:
        assert ask(server, "/", form)[0] == ask(server, f"/{earlier.token}/", form)[0] == 403
        assert len(opened.pending) == 2
        assert ask(server, f"/{server.token}/", form)[0] == 303 and len(opened.pending) == 1


def test_link_without_its_last_slash_leads_to_the_start_page(server: LocalServer) -> None:
    assert ask(server, f"/{server.token}") == (303, "", f"/{server.token}/")


def test_link_on_the_command_line_of_the_browser_works_only_once(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    answers = []

    def browse(url: str) -> None:
        assert server.token not in url
        answers.extend(ask(server, urlsplit(url).path)[::2] for _ in range(2))
        raise KeyboardInterrupt

    monkeypatch.setattr("webbrowser.open", browse)
    serve(server, open_browser=True)
    assert answers == [(303, f"/{server.token}/{server.start_page}"), (403, None)]
    assert capsys.readouterr().out.startswith(f"{server.url}{server.start_page} ")
