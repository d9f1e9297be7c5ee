"""Tests of the `quorum inspect` pages, including the escaping of untrusted text."""

from __future__ import annotations

import http.client
import json
import re
import shutil
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from html import unescape
from pathlib import Path

import pytest

from quorum.analysis.inspect.group_view import formula, versions, with_formulas
from quorum.analysis.inspect.index import previews
from quorum.analysis.inspect.server import InspectServer
from quorum.analysis.report.report_page import page
from quorum.errors import DataError
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.types import Role, VersionSpan
from tests.support.run_builder import audited_run, close_step, evaluate, group_on, make_run, make_tally

EVIL = "</pre><script>document.title='taken'</script>"


@pytest.fixture(scope="module")
def graded_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    run = tmp_path_factory.mktemp("graded") / "run"
    steps = {0: {0: ["7", "7", "3", None], 1: ["1", "8", "1", "1"]}, 1: {0: ["3", "3", "7", EVIL], 1: ["1"] * 4}}
    audited_run(run, steps, Role.TRAIN)
    return run


@pytest.fixture
def server(graded_run: Path, tmp_path: Path) -> Iterator[InspectServer]:
    run = shutil.copytree(graded_run, tmp_path / "run")
    made = InspectServer(run, run)
    thread = threading.Thread(target=made.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    yield made
    made.shutdown()
    made.server_close()
    thread.join(timeout=10)


def ask(server: InspectServer, path: str, method: str = "GET", host: str | None = None) -> tuple[int, str]:
    connection = http.client.HTTPConnection("127.0.0.1", server.server_address[1], timeout=30)
    connection.request(method, f"/{server.token}{path}", headers={"Host": host} if host else {})
    answer = connection.getresponse()
    text = answer.read().decode()
    connection.close()
    return answer.status, text


@pytest.mark.parametrize(
    ("query", "count"),
    [("", 4), ("?verdict=right", 1), ("?verdict=wrong", 3), ("?flipped=yes", 1), ("?steps=0", 2), ("?low=90", 1)]
    + [("?steps=0..1", 2), ("?steps=0..2", 4), ("?steps=1..", 2)]
    + [("?text=QUESTION%201", 2), ("?state=trained", 4), ("?state=quarantined", 0), ("?source=sums&sort=tokens", 4)],
)
def test_filters_select_the_listed_groups(server: InspectServer, query: str, count: int) -> None:
    code, text = ask(server, f"/{query}")
    assert code == 200 and f"{count} of 4 groups" in text and text.count("<tr><td>") == count


def test_lists_show_the_question_instead_of_the_chat_template() -> None:
    questions = ["12 + 35", "17 + 45", "1" * 200 + "5"]
    prompts = [f"<system>{'Be helpful. ' * 20}<user>{question}<assistant>" for question in questions]
    assert previews(prompts) == ["12 + 35", "17 + 45", "1" * 90]
    assert "12 + 35" in previews(prompts[:1])[0]
    assert previews(["Add 1 + 2.", "Add 1 + 3."]) == ["Add 1 + 2.", "Add 1 + 3."]


def test_group_page_lists_largest_cluster_first_and_escapes_untrusted_text(server: InspectServer) -> None:
    code, text = ask(server, "/group?role=train&step=1&group=0")
    assert code == 200 and "<script" not in text and "&lt;script&gt;" in text
    assert text.index("<code>3</code> x2") < text.index("<code>7</code> x1")
    assert "reward 1 | answered" in text and "wrong" in text and "mean logprob -1.000" in text
    assert "version 0<" in text and "version 0 from" not in text


def test_completion_shows_the_policy_versions_that_sampled_it() -> None:
    assert versions([]) == "" and versions([VersionSpan(3, 0)]) == "version 3"
    assert versions([VersionSpan(3, 0), VersionSpan(4, 120)]) == "version 3, 4 from token 120"


def test_two_groups_are_shown_side_by_side(server: InspectServer) -> None:
    code, text = ask(server, "/pair?a=0:train:0:0&b=1:train:1:0")
    assert code == 200 and text.count("<h2>run, step") == 2
    assert ask(server, "/pair?a=5:train:0:0&b=x")[0] == 400


def test_server_answers_only_local_get_requests(server: InspectServer) -> None:
    assert ask(server, "/", host="evil.example")[0] == 403
    assert ask(server, "/", host="localhost:1")[0] == 200
    assert ask(server, "/", method="POST")[0] == 501
    assert ask(server, "/../config.yaml")[0] == 404
    assert ask(server, "/?low=x")[0] == 400
    with pytest.raises(DataError, match="Expected a URL path"):
        server.answer("//[")


def test_client_disconnect_is_not_reported_as_an_error(
    server: InspectServer, capsys: pytest.CaptureFixture[str]
) -> None:
    for error in (ConnectionResetError("gone"), ValueError("odd")):
        try:
            raise error
        except (ConnectionError, ValueError):
            server.handle_error(None, None)
    said = capsys.readouterr().err
    assert "odd" in said and "gone" not in said


def test_step_comparison_lists_changed_labels_first(server: InspectServer) -> None:
    code, text = ask(server, "/compare?a=0:0&b=0:1")
    assert code == 200 and "2 prompts in both" in text and "step 1 &rarr;" in text
    changed, kept = text.split("<tbody>")[2].split("</tr>")[:2]
    assert "<code>7</code> &rarr; <code>3</code>" in changed and "right</b> &rarr; <b" in changed
    assert "<code>1</code></td>" in kept and "75.0% &rarr; 100.0%" in kept
    assert "pair?a=0%3Atrain%3A0%3A0&amp;b=0%3Atrain%3A1%3A0" in changed
    assert "<td>50.0%</td>" in text and "<td>0.0%</td>" in text, "majority accuracy before and after"


def test_run_comparison_uses_last_occurrences_and_rejects_invalid_queries(server: InspectServer) -> None:
    code, text = ask(server, "/compare")
    assert code == 200 and "2 prompts in both" in text and "0 is run; 1 is run" in text and "&rarr; <code>" not in text
    assert "have no prompt in common" in ask(server, "/compare?a=0:0&b=1:7")[1]
    assert "<option selected>train</option>" in text
    for query in ("a=2:", "a=x", "a=0:x", "role=nobody", "page=0"):
        assert ask(server, f"/compare?{query}")[0] == 400


def test_unknown_filter_is_rejected(server: InspectServer) -> None:
    code, text = ask(server, "/?consensus=5")
    assert code == 400 and "Unknown filter: consensus" in text and "sort" in text


def test_page_title_is_escaped() -> None:
    assert "<title>&lt;b&gt; &amp; co</title>" in page("<b> & co", "")


def served(path: Path, answers: dict[int, list[str | None]], target: str, role: Role = Role.TRAIN) -> str:
    config = make_run(path)
    close_step(path, config, 0, answers, role)
    server = InspectServer(path)
    try:
        return server.answer(target) or ""
    finally:
        server.server_close()


def test_start_page_shows_evaluations_if_the_run_has_no_training_groups(tmp_path: Path) -> None:
    page = served(tmp_path / "run", {0: ["7", "7", "3", None]}, "/", Role.EVAL)
    assert "1 of 1 groups" in page and "compare?role=eval" in page


def test_identical_completions_are_shown_once_with_a_count(tmp_path: Path) -> None:
    page = served(tmp_path / "run", {0: ["7"] * 14 + ["3", None]}, "/group?role=train&step=0&group=0")
    assert "#0 and 13 identical" in page and page.count("<section") == 3
    assert page.count("<mark>7</mark>") == 1
    assert '<meter min="0" max="16" value="14"></meter></td><td>14 of 16</td>' in page


def test_group_page_links_to_adjacent_prompts_and_is_available_as_json(tmp_path: Path) -> None:
    answers = {number: ["7", "7", "3"] for number in range(3)}
    page = served(tmp_path / "run", answers, "/group?role=train&step=0&group=1")
    assert "group=0" in page and "previous prompt" in page and "group=2" in page and "next prompt" in page
    found = json.loads(served(tmp_path / "again", answers, "/group.json?role=train&step=0&group=1"))
    assert (found["group"], found["pseudo_label"]) == (1, "7")
    assert [(one["answer"], one["votes"], one["is_elected"]) for one in found["answers"]] == [
        ("7", 2, True),
        ("3", 1, False),
    ]
    assert found["answers"][0]["completions"][0]["completions"] == [0, 1]


@pytest.mark.slow
def test_thousands_of_long_completions_are_paginated(tmp_path: Path) -> None:
    answers: dict[int, list[str | None]] = {0: [f"{'x' * 8000} {number}" for number in range(4096)]}
    began = time.monotonic()
    page = served(tmp_path / "run", answers, "/group?role=train&step=0&group=0&first=40")
    assert time.monotonic() - began < 60
    assert page.count("<pre>") == 41 and "4,016 more distinct completions" in page and "previous completions" in page


def test_valid_formulas_become_mathml_and_invalid_ones_stay_text() -> None:
    text = with_formulas(r"So $x^2$ and \(\frac{3}{5}\), \[y\] for $5 or $6.", r"\frac{3}{5}")
    assert text.count("<math") == 3 and "for $5 or $6." in text
    assert "<mark><math" in text
    assert with_formulas(r"It is $\frac{1$ here.") == r"It is $\frac{1$ here."


@pytest.mark.parametrize(
    "latex",
    [
        r"\text{<script>alert(1)</script>}",
        r"\text{&lt;script&gt;}",
        r"\href{javascript:alert(1)}{x}",
        r"\style{background:url(//x)}{x}",
        r"\class{a" + '" onclick="alert(1)' + "}{x}",
        "{" * 500 + "x" + "}" * 500,
        r"\mathrm{</math><img src=x onerror=alert(1)>}",
    ],
)
def test_malicious_formula_cannot_inject_html(latex: str) -> None:
    shown = formula(latex) or ""
    for part in ("<script", "<img", "href", "style=", "onclick=", "</math><"):
        assert part not in shown


def test_pagination_links_keep_the_filters(server: InspectServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorum.analysis.inspect.pages.PAGE_SIZE", 1)
    _, text = ask(server, "/?verdict=wrong&page=2")
    assert 'href="./?verdict=wrong">previous' in text and 'href="./?verdict=wrong&amp;page=3">next' in text


def test_pages_and_forms_count_training_steps_from_one(server: InspectServer) -> None:
    linked = ask(server, "/?role=train&steps=0")[1]
    assert 'name="steps" size="7" value="1"' in linked and 'name="numbers" value="shown"' in linked
    assert ask(server, "/?role=train&steps=1&numbers=shown")[1] == linked
    assert ask(server, "/compare?role=train&a=0:1&b=1:2..&numbers=shown") == ask(server, "/compare?a=0:0&b=1:1..")
    assert "<h1>Step 1, group 0" in ask(server, "/group?role=train&step=0&group=0")[1]


def test_forms_take_run_numbers_and_inclusive_ranges_and_quote_what_was_typed(server: InspectServer) -> None:
    assert ask(server, "/compare?role=train&a=0&b=1&numbers=shown") == ask(server, "/compare?a=0:&b=1:")
    both = ask(server, "/?role=train&steps=1..2&numbers=shown")[1]
    assert "4 of 4 groups" in both and 'value="1..2"' in both
    for typed in ("1 to 3", "0", "3..2"):
        code, text = ask(server, f"/?role=train&steps={typed.replace(' ', '+')}&text=kept&numbers=shown")
        assert code == 400 and f"Invalid steps '{typed}'" in unescape(text) and 'value="kept"' in text
    assert ask(server, "/?role=train&steps=1-2&numbers=shown")[1] == both
    assert ask(server, "/?role=train&low=50%25&numbers=shown") == ask(server, "/?role=train&low=50&numbers=shown")
    assert "Invalid agreement 'half'" in unescape(ask(server, "/?role=train&low=half&numbers=shown")[1])


def test_group_page_keeps_the_filter_of_its_list(server: InspectServer) -> None:
    first = re.search(r'href="(group[^"]*)"', ask(server, "/?text=question+1")[1])[1]
    text = ask(server, f"/{unescape(first)}")[1]
    assert 'href="./?text=question+1">Back' in text and "previous prompt" not in text
    assert 'step=0&amp;group=1&amp;list=text%3Dquestion%2B1">next prompt' in text


def test_runs_are_compared_on_prompts_with_the_same_text(tmp_path: Path) -> None:
    paths = [tmp_path / name / "run" for name in ("left", "right")]
    for path, texts in zip(paths, (["1+1", "2+2", "3+3"], ["5+5", "6+6", "1+1"]), strict=True):
        config = make_run(path)
        groups = [replace(group_on(config, i, ["7"], Role.EVAL), prompt_text=text) for i, text in enumerate(texts)]
        records = [StepRecord(group.key, make_tally(group.group_id, ["7"])) for group in groups]
        GroupLogWriter(str(path), 0).close_step(0, 0, Role.EVAL, records, *groups)
    with InspectServer(*paths) as made:
        text = made.answer("/compare?role=eval")
        assert "1 prompt in both" in text and "a=0%3Aeval%3A0%3A0&amp;b=1%3Aeval%3A0%3A2" in text
        assert "0 is left/run; 1 is right/run" in text
        assert "right/run: none" in made.answer("/group?role=eval&step=0&group=1")


def test_greedy_answers_and_ties_have_their_own_verdicts(tmp_path: Path) -> None:
    config = make_run(tmp_path / "run", ["7"] * 3)
    for step in (0, 4):
        evaluate(config, step, ["RRww", "RRRw", "RRRR"], "wwR")
    with InspectServer(config.run_path) as made:
        assert "4 of 6 groups" in made.answer("/?role=greedy&verdict=wrong")
        assert "<td>wrong</td>" in made.answer("/group?role=greedy&step=0&group=1")
        assert "0 of 6 groups" in made.answer("/?role=eval&verdict=wrong")
        assert "2 of 6 groups" in made.answer("/?role=eval&verdict=tie")
        assert "<td>tie</td>" in made.answer("/group?role=eval&step=0&group=0")
        assert "run, step 0 &rarr; run, step 4" in made.answer("/compare?role=eval")


def test_first_page_of_a_long_run_reads_only_its_newest_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"QUICK_STEPS": 2, "STEPS_AT_ONCE": 1, "PAGE_SIZE": 2}.items():
        monkeypatch.setattr(f"quorum.analysis.inspect.index.{name}", value)
    audited_run(tmp_path / "run", {step: {0: ["7"], 1: ["1"]} for step in range(5)}, Role.TRAIN)
    with InspectServer(tmp_path / "run") as made:
        first = made.answer("/")
        assert "The newest 2 groups, from 1 step" in first and ">right</b>" in first and "<tr><td>5</td>" in first
        for _ in range(5):
            made.service_actions()
        assert "10 of 10 groups in 5 steps" in made.answer("/")


def test_comparison_starts_with_the_evaluations_and_names_its_role_and_steps(tmp_path: Path) -> None:
    paths = [tmp_path / name / "run" for name in ("left", "right")]
    for path, last in zip(paths, (4, 6), strict=True):
        config = make_run(path)
        close_step(path, config, 0, {0: ["7", "7"]}, Role.TRAIN)
        for step in (0, last):
            close_step(path, config, step, {1: ["8", "8"]}, Role.EVAL)
    with InspectServer(*paths) as both, InspectServer(paths[0]) as one:
        text = both.answer(f"/{both.start_page}")
        assert "(eval)" in text and "4 &rarr; 6" in text and "For 1 of them, the two results come from" in text
        assert 'autocomplete="off"' in text and 'autocomplete="off"' in both.answer("/")
        assert "right/run, step 6" in both.answer("/group?role=eval&step=6&group=1&run=1")
        assert "0 &rarr; 4" in one.answer("/compare") and 'href="compare"' in one.answer("/")
        assert "(train)" in one.answer("/compare?numbers=shown&a=0:0&b=0:4&role=train&sides_of=eval")
