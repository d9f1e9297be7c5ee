"""Tests of report.html, its charts and the text summary."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from xml.etree import ElementTree

import pytest

from quorum.analysis.charts import MAX_POINTS, Series, line_chart, number, share
from quorum.analysis.report.report import story, write_report
from quorum.analysis.report.run_view import RunView
from quorum.analysis.report.summary import extract_question, sentences
from quorum.analysis.report.time_account import clock
from quorum.errors import DataError
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.records.evaluation_identity import record_evaluation_settings
from quorum.types import Role
from tests.support.builders import make_prompt
from tests.support.run_builder import audit, close_step, make_run, other_training_file

ROOT = Path(__file__).parents[4]


class Checker(HTMLParser):
    """Checks that HTML tags are properly nested, and collects the URLs that a page refers to."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.tags: set[str] = set()
        self.references: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.references += [value or "" for name, value in attrs if name in ("src", "href", "srcset", "data")]
        if tag != "meta":
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def checked(path: Path) -> str:
    """Assert that a page is well-formed and self-contained, and return its text."""
    text = path.read_text()
    checker = Checker()
    checker.feed(text)
    assert checker.open == [] and checker.references == []
    assert "script" not in checker.tags and not re.search(r"https?:|url\(|@import", text)
    return text


def trained_run(path: Path, *, num_steps: int = 4, with_evaluation: bool = True) -> None:
    config = make_run(path, data=other_training_file(path))
    writer = MetricsWriter(path)
    for step in range(num_steps):
        close_step(path, config, step, {0: ["7", "7", "3", None], 1: ["1", "8", "1", "1"]}, Role.TRAIN)
        times = {f"time/{part}_seconds": 1.0 for part in ("rollout", "vote", "learn", "sync", "wait")}
        values = {"vote/agreement_mean": 0.5 + step / 10, "learn/entropy_mean": 1.0 - step / 10}
        writer.log(step, 0, 0, values | {"vote/modal_answer_share": 0.1, "time/step_seconds": 5.0} | times)
    if with_evaluation:
        before = {0: ["7", "7", "3", None], 1: ["8", "8", "8", "1"], 2: ["1", "1", "1", "9"]}
        after = {0: ["7", "7", "7", "7"], 1: ["1", "1", "1", "8"], 2: ["9", "9", "9", "9"]}
        close_step(path, config, 0, before, Role.EVAL)
        close_step(path, config, num_steps, after, Role.EVAL)
        audit(path, config)


def finish(path: Path, state: str = "done", message: str = "") -> None:
    (path / "run.json").write_text(json.dumps({"state": state, "message": message}))


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a finished run with evaluations. Tests share it, so they must not change its data."""
    run = tmp_path_factory.mktemp("runs") / "my-run"
    trained_run(run)
    finish(run)
    return run


def test_report_of_a_finished_run_has_all_sections_and_lists_prompts_that_turned_wrong(finished: Path) -> None:
    path = write_report(finished)
    assert path == finished / "report.html"
    text = checked(path)
    parts = ("my-run", "4 of 4 steps", "question 1?", "I say 8", "vote/agreement_mean", "completions_per_prompt")
    plots = ("Held-out accuracy", "Reward and agreement", "Entropy", "Step time by phase", "Pass rates in training")
    titles = ("The same prompts, before and after", "Accuracy by agreement threshold", "Answer extraction")
    assert [part for part in (*parts, *plots, *titles) if part not in text] == [] and text.count("<svg") >= 5
    matrix = text[text.index('<table class="matrix">') :]
    assert numbers(matrix) == ["1", "1", "2", "1", "0", "1", "2", "1", "3"]
    assert "right after 0 steps" in matrix and "wrong after 4 steps" in matrix
    lost = text[text.index("Prompts that went from right to wrong (1)") :]
    lost = lost[: lost.index("</table>")]
    assert "question 1?" in lost and "0: 8 (right), 4: 1 (wrong)" in lost
    assert "question 0?" not in lost and "question 2?" not in lost


def numbers(html: str) -> list[str]:
    """Return the numeric cells of the first table in `html`."""
    return re.findall(r'<td class="n">([\d,]+)</td>', html[: html.index("</table>")])


def test_long_list_of_prompts_that_turned_wrong_is_collapsed(tmp_path: Path) -> None:
    run = tmp_path / "run"
    config = make_run(run, references=["7"] * 30)
    for step, answer in enumerate(["7", "1"]):
        close_step(run, config, step, {index: [answer] * 2 for index in range(30)}, Role.EVAL)
    audit(run, config)
    text = checked(write_report(run))
    assert "Prompts that went from right to wrong (30)" in text and "<summary>and 5 more</summary>" in text
    assert text.count("0: 7 (right), 1: 1 (wrong)") == 30


def test_summary_shows_results_output_files_and_three_sample_prompts(finished: Path) -> None:
    text = story(finished)
    flat = " ".join(text.split())
    assert "Sampled accuracy went from 50% to 75%, which is within noise" in flat, "the sample is tiny"
    assert "Majority-vote accuracy (maj@4) 66.7% 66.7% +0.0" in flat
    assert "Other seeds alone would turn about 0.6 prompts right and equally many wrong" in flat
    assert "collapse" not in flat, "the absence of a collapse would read as a success"
    assert "Agreement with the majority answer rose from" in flat
    assert "Majority answers of 3 prompts, compared after 0 steps and after 4 steps" in flat
    assert "right before 1 1 wrong before 1 0" in flat
    assert text.count("before vote:") == 3 and text.count("after  vote:") == 3
    assert "7 x2, 3 x1, no answer x1" in text
    assert f"groups, one Parquet file per step: {finished / 'groups'}" in text
    order = [text.index(f"question {number}?") for number in (2, 0, 1)]
    assert order == sorted(order)


def test_report_without_ground_truth_shows_the_estimate_its_limit_and_the_guard_alarm(tmp_path: Path) -> None:
    run = tmp_path / "run"
    trained_run(run, with_evaluation=False)
    writer = MetricsWriter(run)
    for step, health in ((0, 0.5), (2, 0.8), (4, 0.6)):
        writer.log(step, 0, 0, {"eval/health": health})
    alarm = {"branch": 0, "step": 4, "kind": "alarm", "score": 1.0, "reason": "eval/health is 60.0%"}
    (run / "guard.jsonl").write_text(json.dumps(alarm) + "\n")
    text = checked(write_report(run))
    assert "Label-free estimate (eval/health)" in text and "(eval/health) rose from 50% to 60%" in text
    assert "it can rise while the true accuracy falls" in text
    assert "raised 1 alarm, most recently after 4 steps: eval/health is 60.0%" in text and f"guard --pick {run}" in text


def test_evaluations_on_outdated_prompts_are_excluded_from_comparisons(tmp_path: Path) -> None:
    run = tmp_path / "run"
    trained_run(run)
    MetricsWriter(run).log(0, 0, 0, {"eval/health": 0.5, "eval/agreement_mean": 0.5})
    before = RunView(run)
    assert [row["step"] for row in before.evaluations] == [0, 4] and before.health == {0: 0.5}
    for incarnation in (0, 1):
        record_evaluation_settings(run, incarnation, [make_prompt(incarnation)], {})
    after = RunView(run)
    assert after.evaluations == [] and after.health == {} and after.transitions() is None
    for step, answer in ((5, "7"), (6, "1")):
        close_step(run, make_run(run), step, {0: [answer] * 2}, Role.EVAL, incarnation=1)
    audit(run, make_run(run))
    now = RunView(run)
    found = now.transitions()
    assert found is not None and (found.before, found.after, len(found.right_to_wrong)) == (5, 6, 1)
    assert [(one.before.step, one.after.step) for one in now.samples() if one.before and one.after] == [(5, 6)]
    assert [row["step"] for row in now.threshold_curves(Role.EVAL)] == [5, 6]


def test_run_without_evaluations_is_reported_from_its_training_groups(tmp_path: Path) -> None:
    run = tmp_path / "run"
    trained_run(run, with_evaluation=False)
    finish(run)
    text = checked(write_report(run))
    assert "no evaluation was scored" in text and "Held-out accuracy" not in text and "Warning" not in text
    assert "Right and wrong" not in text and "Right and wrong" not in story(run)
    assert "Accuracy by agreement threshold" not in text and "Pass rates" not in text
    assert "Before, step 1" in text and "After, step 4" in text


def test_report_of_a_killed_run_shows_the_resume_command(tmp_path: Path) -> None:
    run = tmp_path / "run"
    trained_run(run, num_steps=2)
    finish(run, "running")
    with open(run / "metrics.jsonl", "a") as file:
        file.write('{"step": 2, "bra')
    text = checked(write_report(run))
    assert "still running or killed after 2 of 4 steps" in text
    assert f"to resume: quorum train --resume {run}" in story(run)


def test_a_run_that_ended_before_its_first_step_still_has_a_report(tmp_path: Path) -> None:
    run = tmp_path / "run"
    make_run(run)
    finish(run, "failed", "EngineDied: sampler 0 <gone>")
    text = checked(write_report(run))
    assert "No training step was completed" in text
    assert "sampler 0 &lt;gone&gt;" in text
    assert "Output files" in story(run)


def test_hostile_prompts_completions_and_names_are_escaped(tmp_path: Path) -> None:
    run = tmp_path / "a & b"
    config = make_run(run, references=["<b>7</b>"], model={"path": "<script>alert(0)</script>"})
    evil = "</pre><script>alert(1)</script>"
    for step in (0, 1):
        close_step(run, config, step, {0: [evil, evil, "<img src=x onerror=alert(2)>"]}, Role.EVAL)
    audit(run, config)
    text = checked(write_report(run))
    assert "<script" not in text and "<img" not in text and "<b>7" not in text
    assert "&lt;script&gt;alert(1)" in text and "a &amp; b" in text


def test_summary_warns_of_collapse_and_logprob_mismatch(tmp_path: Path) -> None:
    run = tmp_path / "run"
    make_run(run)
    writer = MetricsWriter(run)
    for step, modal in enumerate([0.1, 0.1, 0.9, 0.95]):
        writer.log(step, 0, 0, {"vote/modal_answer_share": modal, "sync/logprob_gap_mean": 0.5})
    text = " ".join(sentences(RunView(run)))
    assert "a sign of collapse" in text and "log-probabilities differ" in text
    assert 'class="warning"' in write_report(run).read_text()


def test_summary_accepts_the_logprob_mismatch_of_bfloat16(tmp_path: Path) -> None:
    make_run(tmp_path / "run")
    for step, gap in enumerate([0.038, 0.061]):
        MetricsWriter(tmp_path / "run").log(step, 0, 0, {"sync/logprob_gap_mean": gap})
    assert "log-probabilities differ" not in " ".join(sentences(RunView(tmp_path / "run")))


def test_summary_warns_if_one_answer_wins_everywhere_from_the_start(tmp_path: Path) -> None:
    make_run(tmp_path / "run")
    for step, modal in enumerate([0.85, 1.0]):
        MetricsWriter(tmp_path / "run").log(step, 0, 0, {"vote/modal_answer_share": modal})
    text = " ".join(sentences(RunView(tmp_path / "run")))
    assert "Warning: the same answer wins on 100% of the training prompts" in text


def test_directory_that_is_not_a_run_raises_data_error(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"settings\.jsonl"):
        write_report(tmp_path)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", ""),
        ("<|im_start|>system\nBe kind.<|im_end|>\n<|im_start|>user\n", "<|im_end|>\n<|im_start|>assistant\n<think>\n"),
        ("<bos><start_of_turn>user\n", "<end_of_turn>\n<start_of_turn>model\n"),
        ("<|start_header_id|>user<|end_header_id|>\n\n", "<|eot_id|><|start_header_id|>assistant<|end_header_id|>\n\n"),
    ],
)
def test_a_summary_shows_the_question_without_its_template(before: str, after: str) -> None:
    assert extract_question(f"{before}model 1:\nis it so?{after}", 40) == "model 1: is it so?"
    assert extract_question(f"{before}{'so ' * 20}?{after}", 10) == "...so so ?"


def test_durations_are_formatted_in_seconds_minutes_or_hours() -> None:
    assert [clock(value) for value in (0.4, 59.6, 3599, 7300)] == ["0 s", "1 min 00 s", "59 min 59 s", "2 h 01 min"]


@pytest.mark.slow
def test_report_does_not_import_training_libraries(finished: Path) -> None:
    code = (
        "import sys; from quorum.analysis.report.report import story, write_report\n"
        "write_report(sys.argv[1]); story(sys.argv[1])\n"
        "heavy = {'torch', 'ray', 'vllm', 'deepspeed', 'transformers', 'datasets', 'matplotlib', 'tensorboard'}\n"
        "assert not heavy & sys.modules.keys(), heavy & sys.modules.keys()\n"
    )
    subprocess.run([sys.executable, "-c", code, str(finished)], check=True, timeout=60, cwd=ROOT)


def test_report_works_with_an_extractor_from_an_unavailable_plugin(tmp_path: Path) -> None:
    path = tmp_path / "run"
    config = make_run(path, run={"plugins": ["not_here"]}, voting={"extractor": "mine"})
    close_step(path, config, 0, {0: ["7", "7", "9"]}, Role.TRAIN)
    assert "mine" in checked(write_report(path))


def test_long_series_are_downsampled_by_averaging() -> None:
    html = line_chart([Series("a", range(10_000), [float(i % 2) for i in range(10_000)])], shown=share)
    (line,) = ElementTree.fromstring(html[html.index("<svg") :]).iter("polyline")
    points = line.attrib["points"].split()
    assert len(points) == MAX_POINTS
    assert len({pair.split(",")[1] for pair in points}) <= 2


def test_series_names_are_escaped_and_numbers_are_rounded() -> None:
    html = line_chart([Series("<a & b>", [0, 1], [1, 2])])
    assert "<a &" not in html and "&lt;a &amp; b&gt; <b>2</b>" in html
    assert [number(0.000123), number(1234.5), share(1.0)] == ["0.000123", "1,234", "100%"]
    assert not re.search("nan|inf", html)
