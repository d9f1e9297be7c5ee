"""Tests of the progress display: a live panel in a terminal, and plain lines otherwise."""

from __future__ import annotations

import io
import logging
import os
import re
import signal
from pathlib import Path

import pytest

from quorum.errors import Interrupted, RolloutError
from quorum.orchestration.monitoring.display import LASTING, PLAIN, SHOWN, Display, format_value
from quorum.orchestration.monitoring.metrics import METRICS
from quorum.utils.signals import StopSignals
from quorum.utils.worker_log import LOG_ONLY
from tests.support.builders import run_config

CONFIG = run_config(run={"num_steps": 4})


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def show(display: Display) -> None:
    with display:
        display.phase("start", "two samplers")
        display.phase("sync", "first weights")
        display.phase("rollout", "step 0: 0/16 groups")
        display.phase("rollout", "step 0: 9/16 groups")
        display.step(0, {"vote/agreement_mean": 0.5, "learn/kl_mean": None, "rollout/tokens_per_second": 12345.6})
        display.step(1, {"vote/agreement_mean": 0.75})
        display.event("evaluation after 2 steps [not markup]")
        display.phase("evaluate", "after 2 steps")


def test_without_a_terminal_there_is_one_plain_line_per_step_and_event() -> None:
    stream = io.StringIO()
    show(Display(CONFIG, Path("runs/x"), stream=stream))
    lines = [re.sub(r"^\[\d\d:\d\d\] ", "", line) for line in stream.getvalue().splitlines()]
    assert lines == [
        "start: two samplers",
        "step 1/4: agreement 50.0%, rollout tokens/s 12,346",
        "step 2/4: agreement 75.0%",
        "evaluation after 2 steps [not markup]",
        "evaluate: after 2 steps",
    ]


@pytest.mark.parametrize(
    ("error", "has_trace"), [(RolloutError("no sampler is left: 100%"), True), (Interrupted(signal.SIGTERM), False)]
)
def test_final_error_is_logged_to_the_file_but_not_displayed(tmp_path: Path, error: Exception, has_trace: bool) -> None:
    stream = io.StringIO()
    with pytest.raises(type(error)), Display(CONFIG, tmp_path, stream=stream):
        logging.getLogger("quorum.rollout").info("a sampler died")
        raise error
    text = (tmp_path / "run.log").read_text()
    assert f"ended by {type(error).__name__}: {error}" in text.splitlines()[1]
    assert ("raise error" in text) is has_trace
    assert "ended by" not in stream.getvalue()


def test_a_terminal_shows_progress_phase_metrics_and_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    stream = Terminal()
    show(Display(CONFIG, Path("runs/x"), stream=stream))
    text = stream.getvalue()
    for part in ("runs/x", "step 2/4", "evaluate", "after 2 steps", "agreement", "75.0%", "[not markup]"):
        assert part in text
    assert text.count("\x1b[?25l") == text.count("\x1b[?25h") == 1


def test_live_display_shows_the_resumed_step_and_survives_a_closed_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    ours, theirs = os.openpty()
    with os.fdopen(theirs, "w") as stream, Display(CONFIG, Path("runs/x"), live=True, stream=stream) as display:
        display.begin_attempt(3)
        text = ""
        while "step 3/4" not in text:
            text += os.read(ours, 4096).decode(errors="replace")
        os.close(ours)


def test_values_are_formatted_by_their_unit() -> None:
    assert format_value("vote/agreement_mean", 0.7312) == "73.1%"
    assert format_value("vote/distinct_answers", 12.0) == "12"
    assert format_value("learn/grad_norm", 0.012345) == "0.0123"
    assert format_value("rollout/tokens_per_second", 25310.4) == "25,310"


def test_all_displayed_metrics_are_registered() -> None:
    assert SHOWN.keys() <= METRICS.keys() and set(PLAIN) <= SHOWN.keys()


def test_closed_output_pipe_does_not_raise(tmp_path: Path) -> None:
    """This happens with `2>&1 | tee log`, because Ctrl-C also ends `tee`."""
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "w") as stream:
        display = Display(CONFIG, tmp_path, live=False, stream=stream)
        display.phase("checkpoint", "after 3 steps")
        display.event("and another line")


def test_reward_is_the_total_and_each_term_follows() -> None:
    stream = io.StringIO()
    display = Display(CONFIG, Path("runs/x"), stream=stream)
    display.step(0, {"vote/reward_mean": 0.5})
    display.step(1, {"vote/reward_mean": 0.5, "reward/a_mean": 2, "reward/a/b_mean": 3, "reward/total_mean": 2.5})
    assert re.findall("/4: (.*)", stream.getvalue()) == ["reward 0.5", "reward 2.5, reward/vote 0.5, reward/a 2"]


def test_later_events_do_not_replace_a_warning_in_a_terminal() -> None:
    stream = Terminal()
    with Display(CONFIG, Path("runs/x"), stream=stream, live=True) as display:
        logging.getLogger("quorum.test").warning("look [/here]")
        for number in range(10):
            display.event(f"checkpoint {number}")
    assert stream.getvalue().count("look [/here]") == 1


def test_the_summary_stays_on_the_screen_and_reasons_go_only_to_the_log(tmp_path: Path) -> None:
    stream, log = Terminal(), logging.getLogger("quorum.test")
    with Display(CONFIG, tmp_path, stream=stream, live=True) as display:
        log.info("576 prompts", extra=LASTING)
        for number in range(10):
            display.event(f"checkpoint {number}")
        log.info("because", extra=LOG_ONLY)
    assert stream.getvalue().count("576 prompts") == 1 and "because" not in stream.getvalue()
    assert "because" in (tmp_path / "run.log").read_text()


def test_ctrl_c_is_acknowledged_inside_the_panel(capfd: pytest.CaptureFixture[str]) -> None:
    stream = Terminal()
    display = Display(CONFIG, Path("runs/x"), stream=stream, live=True)
    with pytest.raises(Interrupted), StopSignals() as signals, display, signals.deferred():
        display.show_notices_of(signals)
        signal.raise_signal(signal.SIGINT)
        signals.check()
    assert "stopping at the next" in stream.getvalue() and not capfd.readouterr().err
