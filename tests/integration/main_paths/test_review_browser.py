"""`quorum review` in a real browser, from the first judgement to the verdict in the page and the terminal."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

import quorum
from tests.support.integration.browser import Tab, open_tab
from tests.support.integration.run_helpers import finish, start
from tests.support.review_builder import RIGHT, changes, greedy_run, serving

HOSTILE = [
    "</code></label><script>window.taken = 1</script>",
    '<img src=x onerror="window.taken = 1">',
    '"><input type=hidden name=action value=skip>',
    r"\href{javascript&colon;window.taken=1}{\text{<script>window.taken = 1</script>}}",
    "<style>@import url(/other.css);</style>",
    "<meta http-equiv=refresh content=0;url=/closed>",
    "\u202e31",
]


def tick_the_right_answer(tab: Tab) -> list[str]:
    """Tick the correct answer with the keyboard, and return the other answers as the page shows them."""
    shown = tab.evaluate("[...document.querySelectorAll('.choice code')].map(one => one.textContent)")
    assert tab.evaluate("!window.taken && !document.querySelector('img, .choice script, style, [http-equiv]')")
    tab.press(str(shown.index(RIGHT) + 1))
    return [text for text in shown if text != RIGHT]


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_judging_with_the_keyboard_leads_to_the_verdict(tmp_path: Path) -> None:
    total = len(HOSTILE)
    run = greedy_run(tmp_path, {0: [*HOSTILE, RIGHT], 4: [RIGHT] * (total + 1)})
    process, seen = start("review", str(run), "--no-browser"), []
    try:
        url = next(line for line in process.stdout if line.startswith("http://127.0.0.1:")).split()[0]
        with open_tab(tmp_path, url) as tab:
            tab.wait_for_heading(f"Prompt 1 of {total}")
            tab.press("Enter")  # Nothing is ticked, so this must not submit the form.
            tab.press("s")
            tab.wait_for_heading(f"Prompt 2 of {total}")
            tab.press("ArrowLeft")
            for number in range(1, total + 1):
                tab.wait_for_heading(f"Prompt {number} of {total}")
                assert tab.evaluate("document.querySelector('progress').value") == max(1, number - 1)
                seen += tick_the_right_answer(tab)
                tab.press("Enter")
            tab.wait_for_heading("Better")
            assert "Recommended: the model at step 4" in tab.evaluate("document.body.innerText")
            tab.evaluate("document.querySelector('button').click()")
            done = finish(process, time.monotonic(), timeout=60)
    finally:
        process.kill()
    assert sorted(seen) == sorted(text.replace("\u202e", "\\u202e") for text in HOSTILE)
    assert done.code == 0 and (done.result["verdict"], done.result["change"]) == ("better", total / (total + 1))


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_back_reload_and_double_click_store_only_what_the_user_saw(tmp_path: Path) -> None:
    opened = quorum.review(greedy_run(tmp_path, changes(gained=5)))
    num_ticks = "document.querySelectorAll(':checked').length"
    stored = "document.querySelector('#stored').textContent"
    with serving(opened) as server, open_tab(tmp_path, server.url) as tab:
        tab.wait_for_heading("Prompt 1 of 5")
        tab.click(".choice")
        tab.click("[value=save]")
        tab.wait_for_heading("Prompt 2 of 5")
        tab.evaluate("history.back()")
        tab.wait_for_heading("Prompt 1 of 5")
        tab.wait_until(f"{stored} === 'Stored: the ticked answers are correct.'")
        assert tab.evaluate(num_ticks) == 1
        tab.press("2")
        tab.press("ArrowRight")  # Leaving would drop the new tick.
        assert tab.evaluate("!document.querySelector('#unsaved').hidden")
        tab.reload()
        tab.wait_for_heading("Prompt 1 of 5")
        assert tab.evaluate(num_ticks) == 1
        tab.press("Enter")
        tab.wait_for_heading("Prompt 2 of 5")
        assert tab.evaluate(num_ticks) == 0 and len(opened.pending) == 4

        for number, action, delay in ((2, "none", 0.2), (3, "skip", 1.5)):
            tab.click(f"[value={action}]", delays=(0.0, delay))
            time.sleep(1)  # A second judgement would be stored by now.
            assert len(opened.pending) == 5 - number
            tab.wait_for_heading(f"Prompt {number + 1} of 5")
        tab.reload()
        tab.wait_for_heading("Prompt 4 of 5")
        assert len(opened.pending) == 2
        tab.click("#skipped a")
        tab.wait_for_heading("Prompt 3 of 5")
        assert tab.evaluate(stored) == "Stored: cannot tell."
        tab.press("ArrowLeft")
        tab.wait_for_heading("Prompt 2 of 5")
        assert tab.evaluate(stored) == "Stored: none is correct."
