"""`quorum inspect` and report.html in a real headless browser."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorum.analysis.inspect.server import InspectServer
from quorum.analysis.report.report import write_report
from quorum.types import Role
from tests.support.integration.browser import chromium, open_tab, picture
from tests.support.review_builder import running
from tests.support.run_builder import audit, audited_run, close_step, evaluate, make_run

EVIL = "</pre><script>document.title='taken'</script><img src=x onerror=\"document.title='taken'\">"

GROUP = "group?role=train&step=1&group=0"
PAIR = "pair?a=0:train:0:0&b=1:train:1:0"
COMPARISON = "compare?a=0:0&b=0:1"


@pytest.fixture
def server(tmp_path: Path) -> Iterator[InspectServer]:
    run = tmp_path / "run"
    steps = {0: {0: ["7", "7", "3", None], 1: ["1", "8", "1", "1"]}, 1: {0: ["3", "3", "7", EVIL], 1: ["1"] * 4}}
    audited_run(run, steps, Role.TRAIN)
    made = InspectServer(run, run)
    thread = threading.Thread(target=made.serve_forever, daemon=True)
    thread.start()
    yield made
    made.shutdown()
    made.server_close()
    thread.join(timeout=10)


@pytest.mark.slow
def test_pages_render_in_a_browser_and_untrusted_text_is_not_executed(server: InspectServer, tmp_path: Path) -> None:
    listed = chromium(tmp_path, "--dump-dom", f"{server.url}?verdict=wrong")
    assert listed.count("<tr><td>") == 3 and "3 of 4 groups" in listed
    group = chromium(tmp_path, "--dump-dom", server.url + GROUP)
    assert "<title>Step 2, group 0</title>" in group and "&lt;script&gt;" in group and "<img" not in group
    assert group.count('class="cluster"') == 3
    pair = chromium(tmp_path, "--dump-dom", server.url + PAIR)
    compared = chromium(tmp_path, "--dump-dom", server.url + COMPARISON)
    assert "2 prompts in both" in compared and compared.count(">side by side</a>") == 2
    assert pair.count("<h2>run, step") == 2 and "<title>Side by side</title>" in pair


@pytest.mark.slow
def test_screenshots_of_all_pages_and_the_report_are_distinct_and_not_blank(
    server: InspectServer, tmp_path: Path
) -> None:
    report = write_report(tmp_path / "run")
    assert "<h2>" in chromium(tmp_path, "--dump-dom", report.as_uri())
    pages = {"list": "", "group": GROUP, "pair": PAIR, "compare": COMPARISON}
    seen = {name: picture(tmp_path, server.url + page, tmp_path / f"{name}.png") for name, page in pages.items()}
    seen["report"] = picture(tmp_path, report.as_uri(), tmp_path / "report.png")
    seen["nothing"] = picture(tmp_path, "about:blank", tmp_path / "nothing.png")
    assert all(image.startswith(b"\x89PNG") for image in seen.values())
    assert len(set(seen.values())) == len(seen)
    assert min(len(image) for name, image in seen.items() if name != "nothing") > 2 * len(seen["nothing"])


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_viewer_follows_a_run_that_is_still_written(tmp_path: Path) -> None:
    run = tmp_path / "run"
    config = make_run(run)
    count = "document.querySelector('#count').textContent"
    with running(InspectServer(run)) as live, open_tab(tmp_path, live.url) as tab:
        tab.wait_for_heading("run")
        assert tab.evaluate(count) == "0 of 0 groups in 0 steps"
        close_step(run, config, 0, {0: ["7", "7"], 1: ["1", "1"]}, Role.TRAIN)
        (run / "groups" / "step-000001.b00.i00.running.arrow").touch()
        tab.reload()
        assert tab.evaluate(count) == "2 of 2 groups in 1 step" and not tab.evaluate(
            "!!document.querySelector('.wrong')"
        )
        assert "Step 2 has not finished" in tab.evaluate("document.body.innerText")
        close_step(run, config, 1, {0: ["3", "3"], 1: ["8", "8"]}, Role.TRAIN)
        audit(run, config)
        tab.evaluate("document.forms[0].verdict.value = 'wrong'; document.forms[0].steps.value = '1..2'")
        tab.click("button")
        tab.wait_until(f"{count} === '2 of 4 groups in 2 steps'")
        tab.click("tbody a")
        tab.wait_for_heading("Step 2, group 0")
        tab.evaluate("[...document.links].find(link => link.text === 'next prompt').click()")
        tab.wait_for_heading("Step 1, group 1")


@pytest.mark.slow
def test_verdict_fits_a_narrow_screen(tmp_path: Path) -> None:
    config = make_run(tmp_path / "run", ["7"] * 20)
    evaluate(config, 0, ["Rwc-"] * 20, "Rw" * 10)
    evaluate(config, 4, ["RRRw"] * 20, "R" * 20)
    with open_tab(tmp_path, write_report(config.run_path).as_uri()) as tab:
        tab.call("Emulation.setDeviceMetricsOverride", width=360, height=800, deviceScaleFactor=1, mobile=False)
        tab.wait_until("innerWidth == 360 && document.querySelector('table.verdict') != null")
        assert tab.evaluate("document.querySelector('table.verdict').getBoundingClientRect().right") <= 360


@pytest.mark.slow
def test_form_describes_the_list_after_back(server: InspectServer, tmp_path: Path) -> None:
    with open_tab(tmp_path, server.url) as tab:
        tab.wait_until("document.querySelector('[name=verdict]') != null")
        tab.evaluate("document.querySelector('[name=verdict]').value = 'wrong'")
        tab.click("form button")
        tab.wait_until("location.search.includes('wrong') && document.readyState == 'complete'")
        tab.evaluate("history.back()")
        tab.wait_until("location.search == '' && document.readyState == 'complete'")
        assert tab.evaluate("document.querySelector('[name=verdict]').value") == ""
