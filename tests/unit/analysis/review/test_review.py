"""Tests `quorum review` on stored runs: selection, judges, stored judgements, verdicts and the command."""

from __future__ import annotations

import fcntl
import json
import shutil
import sqlite3
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path

import pytest

import quorum
from quorum.analysis.report.report import story
from quorum.analysis.review import judgements
from quorum.analysis.review.judgements import Mark
from quorum.analysis.review.page import ReviewServer
from quorum.analysis.review.session import Review
from quorum.cli.main import run as command
from quorum.data.ground_truth.references import load_label_table
from quorum.errors import ConfigError, DataError, StorageError, VotingError
from quorum.experiments.report import update_summary
from quorum.migration import RULES
from quorum.offline import review as reviews
from quorum.orchestration.records import model_folder
from quorum.orchestration.records.evaluation_identity import record_evaluation_settings
from quorum.orchestration.records.export_evidence import verification_line
from quorum.orchestration.records.fork_record import ForkRecord
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.orchestration.records.record_file import write_record
from quorum.orchestration.records.run_dir import RunInfo
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.selection_record import Selection, write_selection
from quorum.types import Role
from quorum.voting.api import Voting
from scripts.benchmarks import review_coverage
from tests.support.review_builder import RIGHT, changes, greedy_run, texts
from tests.support.run_builder import close_step, group_on


def judge(opened: Review, items) -> None:
    opened.judgements.add(Mark(item, i, text == RIGHT) for item in items for i, text in enumerate(texts(item)))


def call(capsys: pytest.CaptureFixture[str], *words: object) -> tuple[dict, str]:
    """Run `quorum review WORDS`, and return its RESULT line and all of its output."""
    with pytest.raises(SystemExit) as end:
        command(["review", *map(str, words)])
    out, err = capsys.readouterr()
    assert not end.value.code, err
    return json.loads(out.splitlines()[-1].removeprefix("RESULT ")), out + err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("gained", "lost", "verdict", "step"), [(30, 4, "better", 4), (4, 30, "worse", 0), (3, 0, "undecided", 0)]
)
def test_command_gives_a_verdict_and_a_recommendation(tmp_path: Path, capsys, gained, lost, verdict, step) -> None:
    run = greedy_run(tmp_path, changes(gained, lost, same=100 - gained - lost))
    result, output = call(capsys, run, "--references")
    assert (result["verdict"], result["recommended_step"], result["change"]) == (verdict, step, (gained - lost) / 100)
    assert ("Recommended: the base model" in output) == (step == 0)
    assert call(capsys, run)[0] == result, "a second review reuses the judgements and serves no page"


def test_selection_is_random_repeatable_and_blind(tmp_path: Path) -> None:
    run = greedy_run(tmp_path, changes(gained=60, lost=60, same=30))
    opened = quorum.review(run)
    assert len(opened.selected) == 50 and all(sorted(texts(item)) == ["3", RIGHT] for item in opened.selected)
    assert 15 < sum(texts(item)[item.chosen[4]] == RIGHT for item in opened.selected) < 35, "not the file's order"
    assert 15 < sum(item.chosen[0] == 0 for item in opened.selected) < 35, "the base model has no fixed place"
    assert quorum.review(run, count=70).selected[:50] == opened.selected
    (tmp_path / "swapped").mkdir()
    swapped = quorum.review(greedy_run(tmp_path / "swapped", _swap(changes(60, 60, same=30))))
    assert [(one.key, texts(one)) for one in swapped.selected] == [(one.key, texts(one)) for one in opened.selected]


def _swap(answers):
    return {0: answers[4], 4: answers[0]}


def test_equivalent_answers_agree_and_a_missing_answer_is_wrong(tmp_path: Path) -> None:
    voting = {"extractor": {"name": "boxed"}, "equivalence": {"name": "exact", "options": {"ignore_case": True}}}
    answers = {0: ["Paris", None, None, RIGHT], 4: ["PARIS", None, RIGHT, None]}
    opened = quorum.review(greedy_run(tmp_path, answers, voting=voting))
    assert [texts(item) for item in opened.selected] == [[RIGHT], [RIGHT]]
    judge(opened, opened.selected)
    final = opened.compare().final
    assert (final.num_changed, final.num_gained, final.num_lost, final.num_newly_answered) == (2, 1, 1, 1)


@pytest.mark.slow
def test_queries_are_compared_by_their_results_and_shown_with_them(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "t.db")) as database:
        database.executescript("CREATE TABLE t (a, b); INSERT INTO t VALUES (7, 'x;y')")
    voting = {"extractor": "sql", "equivalence": {"name": "sql", "options": {"databases": [str(tmp_path / "t.db")]}}}
    run = greedy_run(tmp_path, changes(same=2), voting=voting)
    rows = [{"prompt": f"question {index}?", "answer": "SELECT t.a FROM t"} for index in range(2)]
    (tmp_path / "sums.jsonl").write_text("\n".join(map(json.dumps, rows)))
    config = RunReader(run).config
    with Voting(config.voting) as voter:
        for step, selected in {0: ["a", "b"], 4: ["a + 0", "a"]}.items():
            groups = [group_on(config, index, [RIGHT], Role.EVAL) for index in range(2)]
            groups = [
                replace(group, completions=(replace(group.completions[0], text=f"SELECT {column} FROM t"),))
                for group, column in zip(groups, selected, strict=True)
            ]
            records = [StepRecord(one.key, tally) for one, tally in zip(groups, voter.tally(groups), strict=True)]
            GroupLogWriter(str(run), 1).close_step(step, 0, Role.EVAL, records, *groups)
    opened = quorum.review(run)
    with ReviewServer(opened) as server:
        assert "<code>SELECT b FROM t</code><small>Result: 1 row" in server.answer("/")
    opened.judge_with_references()
    assert (opened.compare().final.num_changed, opened.compare().final.num_gained) == (1, 1)


def test_later_checkpoints_reuse_judgements_and_widen_the_intervals(tmp_path: Path) -> None:
    answers = changes(gained=30, same=70)
    answers[8] = [*answers[4][:20], *["5"] * 10, *answers[4][30:60], *["5"] * 40]
    run = greedy_run(tmp_path, answers)
    first = quorum.review(run, steps=[4])
    judge(first, first.selected)
    both = quorum.review(run, steps=[4, 8], count=70)
    assert len(both.pending) == 50 and all("5" in texts(item) for item in both.pending)
    judge(both, both.pending)
    result = quorum.review(run, steps=[4, 8], count=70).compare()
    assert [(one.verdict, one.num_judged) for one in result.comparisons] == [("better", 30), ("worse", 70)]
    assert result.recommended_step == 4 and result.final.step == 8
    assert result.comparisons[0].low < first.compare().final.low


def test_judging_only_the_gains_does_not_give_a_verdict(tmp_path: Path) -> None:
    opened = quorum.review(greedy_run(tmp_path, changes(gained=25, lost=25, same=50)))
    judge(opened, [item for item in opened.selected if texts(item)[item.chosen[4]] == RIGHT])
    result = opened.compare()
    assert result.final.verdict == "undecided" and result.final.num_gained == 25 and result.final.num_unknown >= 20
    assert any("unjudged or were skipped for step 4: 25" in note for note in result.notes())


def test_stopping_after_a_streak_of_gains_does_not_give_a_verdict(tmp_path: Path) -> None:
    opened = quorum.review(greedy_run(tmp_path, changes(gained=60, same=40)))
    assert "no changed answer has been judged" in opened.compare().headline()
    judge(opened, opened.selected[:12])
    result = opened.compare()
    assert (result.final.num_judged, result.final.num_unknown, result.num_pending) == (12, 38, 38)
    assert result.final.verdict == "undecided" and result.final.change == 0.6
    assert quorum.review(opened.path, count=12).compare().final.verdict == "better"


def test_earlier_judgements_do_not_extend_the_sample(tmp_path: Path) -> None:
    run = greedy_run(tmp_path, changes(gained=30))
    quorum.review(run).judge_with_references()
    result = quorum.review(run, count=10).compare()
    assert (result.final.num_judged, result.num_unused) == (10, 20)
    assert any("larger --count" in note for note in result.notes())


def test_command_shows_no_interim_table_unless_asked(tmp_path: Path, capsys) -> None:
    run = greedy_run(tmp_path, changes(gained=3))
    output = call(capsys, run, "--write-sheet", tmp_path / "sheet.csv")[1]
    assert "Prompts left to judge: 3 of 3" in output and "Recommended" not in output
    assert "Recommended so far" in call(capsys, run, "--no-page")[1]


def test_two_open_reviews_share_their_judgements(tmp_path: Path, monkeypatch) -> None:
    run = greedy_run(tmp_path, changes(gained=1))
    first, second = quorum.review(run), quorum.review(run)
    [item] = first.selected
    for opened, is_correct in ((first, True), (second, False), (first, True)):
        opened.judgements.add([Mark(item, 0, is_correct)])
        assert quorum.review(run).judgements.is_correct(item, 0) is is_correct
    monkeypatch.setattr(judgements, "_LOCK_SECONDS", 0)
    with (run / "review/judgements.jsonl").open() as file, pytest.raises(StorageError, match="Another review"):
        fcntl.flock(file, fcntl.LOCK_EX)
        judge(first, [item])


def test_stored_answers_are_used_only_while_the_prompt_file_matches_them(tmp_path: Path) -> None:
    run, file = greedy_run(tmp_path, changes(gained=3)), tmp_path / "sums.jsonl"
    lines, items = file.read_text().splitlines(keepends=True), quorum.review(run).items
    with pytest.raises(DataError, match="stored answers are for other prompts"):
        quorum.review(run, prompts=str(file))  # The file has a fourth prompt, which the run did not evaluate.
    file.write_text("".join(reversed(lines[:3])))
    with pytest.raises(DataError, match="stored answers are for other prompts"):
        quorum.review(run)
    file.unlink()
    assert quorum.review(run).items == items
    with pytest.raises(DataError, match="has moved, give its new path with --prompts"):
        quorum.review(run).judge_with_references()
    (moved := run / file.name).write_text("".join(lines[:3]))
    opened = quorum.review(run, prompts=str(moved))
    opened.judge_with_references()
    assert opened.items == items and opened.compare().final.num_gained == 3


def test_damaged_checkpoint_does_not_block_the_review_of_another_step(tmp_path: Path) -> None:
    run = greedy_run(tmp_path, changes(gained=1))
    (run / "checkpoints/step-000002").mkdir(parents=True)
    (run / "checkpoints/latest").write_text("step-000002")
    with pytest.raises(DataError, match="is not readable"):
        quorum.review(run)
    assert quorum.review(run, steps=[4]).selected


def test_override_applies_to_the_generated_answers_of_a_released_run(tmp_path: Path, monkeypatch) -> None:
    run, used = greedy_run(tmp_path, changes(gained=1)), []
    (run / "model").mkdir()
    (run / "run.json").write_text('{"state": "done"}')
    file = RunReader(run).files(Role.EVAL)[0].path
    monkeypatch.setattr(reviews._AnswerSource, "_generate", lambda _, config, *rest: used.append(config) or file)
    opened = quorum.review(run, overrides=["voting.extractor=boxed"])
    assert {config.voting.extractor.name for config in (*used, opened.config)} == {"boxed"} and used


def test_judgements_survive_a_torn_write_and_a_person_outranks_a_grader(tmp_path: Path) -> None:
    run = greedy_run(tmp_path, changes(gained=8))
    opened, file = quorum.review(run), run / "review/judgements.jsonl"
    judge(opened, opened.selected[:6])
    kept = file.read_text()
    judge(opened, opened.selected[:6])
    assert file.read_text() == kept
    file.write_text(kept + '{"prompt_key": "bc')
    quorum.review(run).judge_with_grader(lambda completions: [RIGHT not in text for text in completions])
    result = quorum.review(run).compare()
    assert (result.final.num_gained, result.final.num_lost) == (6, 2) and file.read_text().startswith(kept)
    assert result.judges == {"person": 12, "python:lambda": 4}


@pytest.mark.slow
def test_grader_gets_the_ground_truth_and_its_errors_name_it(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "review_graders.py").write_text(
        "def grade(solution_str, ground_truth): return solution_str == f'I say {ground_truth}'\n"
        "def fail(completions): raise KeyError('key')\n"
        "def other(text): return 1\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    opened = quorum.review(greedy_run(tmp_path, changes(gained=3, lost=1)))
    with pytest.raises(VotingError, match="The grader review_graders:fail raised KeyError"):
        opened.judge_with_grader("review_graders:fail")
    with pytest.raises(ConfigError, match="--grader: the function review_graders:other has the parameters"):
        opened.judge_with_grader("review_graders:other")
    with pytest.raises(ConfigError, match="Expected the grader as module:function"):
        opened.judge_with_grader("review_graders.py")
    opened.judge_with_grader(lambda completions: [None] * len(completions))
    assert len(opened.pending) == 4
    opened.judge_with_grader("review_graders:grade")
    assert (opened.compare().final.num_gained, opened.compare().final.num_lost) == (3, 1)


def test_prompts_that_were_trained_on_are_left_out(tmp_path: Path) -> None:
    run = greedy_run(tmp_path, changes(gained=3))
    close_step(run, RunReader(run).config, 0, {1: [RIGHT]}, Role.TRAIN)
    opened = quorum.review(run)
    assert sorted(item.prompt.text for item in opened.items) == ["question 0?", "question 2?"]
    assert "trained on 1 of the 3 prompts" in opened.notes[0]
    close_step(run, RunReader(run).config, 1, {0: [RIGHT], 2: [RIGHT]}, Role.TRAIN)
    with pytest.raises(DataError, match="--include-trained"):
        quorum.review(run)
    assert len(quorum.review(run, include_trained=True).items) == 3


def test_generated_answers_are_cached_until_the_prompts_change(tmp_path: Path, monkeypatch) -> None:
    run = greedy_run(tmp_path, changes(gained=3), evaluation={})
    (run / "model").mkdir()
    files, started = RunReader(run).files(Role.EVAL), []

    def generate(self, config, step, weights, folder):
        started.append((step, weights, config.evaluation.data[0].path))
        return shutil.copy(files[step].path, folder)

    monkeypatch.setattr(reviews._AnswerSource, "_generate", generate)
    with pytest.raises(ConfigError, match="--prompts FILE"):
        quorum.review(run)
    prompts = str(tmp_path / "sums.jsonl")
    assert quorum.review(run, prompts=prompts).selected == quorum.review(run, prompts=prompts).selected != []
    assert started == [(0, None, prompts), (4, run / "model", prompts)]
    Path(prompts).write_text('{"prompt": "new"}\n')
    quorum.review(run, prompts=prompts)
    assert len(started) == 4 and [path.name for path in (run / "review").iterdir()] == ["answers"]
    with pytest.raises(DataError, match="for step 2. Choose from these steps: 4"):
        quorum.review(run, prompts=prompts, steps=[2])


def test_stored_answers_from_before_a_change_of_settings_are_generated_again(tmp_path: Path, monkeypatch) -> None:
    run, started = greedy_run(tmp_path, changes(gained=1)), []
    base = close_step(run, RunReader(run).config, 0, {0: [None]}, Role.GREEDY)
    close_step(run, RunReader(run).config, 4, {0: [RIGHT]}, Role.EVAL, incarnation=1)
    for incarnation, limit in enumerate((8, 64)):
        record_evaluation_settings(run, incarnation, [], {"max_completion_tokens": limit})
    monkeypatch.setattr(reviews._AnswerSource, "_generate", lambda _, config, step, *rest: started.append(step) or base)
    quorum.review(run)
    assert started == [0]


def test_review_does_not_write_through_a_link_in_an_unapproved_run(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("QUORUM_TRUSTED", "")
    run = greedy_run(tmp_path, changes(gained=1))
    (run / "review").symlink_to(tmp_path)
    with pytest.raises(ConfigError, match="quorum trust"):
        quorum.review(run)


def test_labels_are_exported_only_on_request_and_with_a_warning(tmp_path: Path, capsys) -> None:
    run, table = greedy_run(tmp_path, changes(gained=2, lost=1, still_wrong=2)), tmp_path / "labels.parquet"
    call(capsys, run, "--references")
    assert {path.name for path in (run / "review").iterdir()} == {
        "judgements.jsonl",
        ".conclusion.json",
        ".request.json",
    }
    assert "no longer held out" in call(capsys, run, "--export-labels", table)[1]
    labels = load_label_table(str(table))
    assert len(labels) == 3 and {labels.get(item.prompt.prompt_id) for item in quorum.review(run).items} == {"7", None}


def test_coverage_script_publishes_figures_that_an_experiment_keeps(tmp_path: Path, monkeypatch) -> None:
    # The script's seed includes the run's path. A relative path gives the same seed in every temporary directory.
    monkeypatch.chdir(tmp_path)
    run = greedy_run(tmp_path, changes(gained=45, lost=15, still_wrong=10, same=130)).relative_to(tmp_path)
    review_coverage.main([str(run), "--reviews", "200", "--publish", "--results", str(tmp_path)])
    summary = json.loads(update_summary(tmp_path, "other", {"figures": {"gain": 1}}).read_text())
    assert 0.93 <= summary["review_coverage"] < 1 and 0.4 < summary["review_width_ratio"] < 0.7
    assert summary["experiments"]["review"]["runs"][str(run)]["true_change"] == 0.15
    assert not (run / "review").exists()


def test_default_leaves_out_a_checkpoint_that_was_not_evaluated(tmp_path, monkeypatch):
    run = greedy_run(tmp_path, changes(gained=2))
    monkeypatch.setattr("quorum.offline.review.checkpoint_steps", lambda path: [2, 4])
    monkeypatch.setattr("quorum.offline.review.checkpoint_of_step", lambda path, step: (path / str(step), None))
    assert [one.step for one in quorum.review(run).compare().comparisons] == [4]


def test_finished_review_verifies_the_export_and_keeps_its_count(tmp_path: Path, capsys) -> None:
    run = greedy_run(tmp_path, changes(gained=60, same=20))
    assert "unverified" in story(run)
    first, _ = call(capsys, run, "--count", 10, "--references")
    assert first["verdict"] == "better" and call(capsys, run, "--no-page")[0] == first
    assert "unverified" not in story(run) and "quorum review" not in story(run)


def test_review_judges_the_exported_model(tmp_path: Path) -> None:
    run = greedy_run(tmp_path, {0: ["3"] * 20, 2: [RIGHT] * 20, 4: ["4"] * 20})
    write_selection(run, Selection(step=2, basis="eval/health", candidates=[0, 2, 4], ruled_out={}))
    opened = reviews.review(run)
    opened.judge_with_references()
    assert opened.compare().headline().startswith("The model at step 2 is better")


def finish_review(run: Path) -> Review:
    opened = reviews.review(run)
    judge(opened, opened.selected)
    opened.compare()
    return opened


def test_one_judged_prompt_does_not_verify_the_export(tmp_path: Path) -> None:
    run = greedy_run(tmp_path, changes(gained=1, same=20))
    assert "cannot verify an export" in " ".join(finish_review(run).compare().notes())
    assert "unverified" in story(run)


@pytest.mark.parametrize("edit", ["", "My notes.\n"])
def test_finished_review_replaces_unverified_in_the_card_unless_it_was_edited(tmp_path: Path, edit: str) -> None:
    run, staged = greedy_run(tmp_path, changes(lost=12)), tmp_path / "staged"
    staged.mkdir()
    written = f"# Model\n{verification_line(RunReader(run), 4)}"
    (staged / "README.md").write_text(written)
    model_folder.install_model(staged, run)
    card = run / "model/README.md"
    card.write_text(written + edit)
    finish_review(run)
    reviewed = verification_line(RunReader(run), 4)
    assert "unverified" in written and "is worse than the base model" in reviewed
    assert card.read_text() == (written + edit if edit else f"# Model\n{reviewed}")
    assert ("README.md" in model_folder._own_files(run / "model")) != bool(edit)


def test_fork_with_other_data_is_compared_with_its_starting_point(tmp_path: Path) -> None:
    run = greedy_run(tmp_path, {0: ["3"] * 20, 2: [RIGHT] * 20, 4: ["4"] * 20})
    for file in run.glob("groups/*step-000000*"):
        file.unlink()
    write_record(run / "fork.json", ForkRecord(parent="gone", parent_id="a", step=2, incarnation=0, origin_step=2))
    info = RunInfo("b", "", 1, 0, "local", 1, "", "", state="done", readers=RULES)
    (run / "run.json").write_text(json.dumps(asdict(info)))
    opened = finish_review(run)
    result = opened.compare()
    assert result.headline().startswith("The model at step 4 is worse than the fork's starting point")
    assert result.recommended_step == 2 and "starting point, at step 2" in opened.recommendation(result)
    assert not opened.notes and "includes the parent's training" not in " ".join(story(run).split())
