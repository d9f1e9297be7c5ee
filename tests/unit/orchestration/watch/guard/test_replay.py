"""Replays: curves read as they are, leads counted against true accuracy, and what is seen of the paper's figures."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum.errors import ConfigError, DataError
from quorum.orchestration.watch.guard.guard import pick
from quorum.orchestration.watch.guard.replay import lost_at, read_source, replay

CURVES = Path(__file__).parents[5] / "data" / "paper_curves"
REWARD = {"reward": "vote/reward_mean"}


@pytest.mark.parametrize(
    ("name", "encoding", "separator"),
    [("c.csv", "utf-8-sig", ";"), ("C.CSV", "utf-16", "\t"), ("c.tsv", "utf-8", "\t")],
)
def test_a_table_as_spreadsheets_save_it(tmp_path: Path, name: str, encoding: str, separator: str) -> None:
    text = "step,reward\r\n0,0.2\r\n1,0.4\r\n".replace(",", separator)
    (tmp_path / name).write_bytes(text.encode(encoding))
    (tmp_path / "plain.csv").write_text("step,reward\n0,0.2\n1,0.4\n")
    assert read_source(tmp_path / name, REWARD) == read_source(tmp_path / "plain.csv", REWARD)


def test_the_log_in_the_checkpoint_of_a_trainer_of_transformers(tmp_path: Path) -> None:
    log = [{"step": 0, "reward": 0.2, "loss": 0.0}, {"step": 1, "reward": 0.4}, {"step": 1, "train_runtime": 9.0}]
    (tmp_path / "trainer_state.json").write_text(json.dumps({"global_step": 1, "log_history": log}, indent=2))
    rows = read_source(tmp_path / "trainer_state.json", REWARD)
    assert rows == [(0, {"vote/reward_mean": 0.2}), (1, {"vote/reward_mean": 0.4})]


def test_the_paper_s_spike_is_seen_after_the_accuracy_is_lost() -> None:
    found = replay(read_source(CURVES / "fig3_srt.csv", {}))
    assert found.peak_step == 250 and found.lost_step == pytest.approx(331, abs=1)
    assert found.alarm_step is not None and 475 < found.alarm_step < 600
    lead = found.lead(found.alarm_step)
    assert lead is not None and lead < -100, "reward, KL and entropy alone flag the end, not the decline"
    assert found.first_trips["entropy_scissors"] < found.alarm_step, "entropy against agreement moves first"


@pytest.mark.parametrize("name", ["fig3_gold", "fig5_srt"])
def test_the_paper_s_runs_that_do_not_collapse_raise_no_alarm(name: str) -> None:
    found = replay(read_source(CURVES / f"{name}.csv", {}))
    assert found.alarm_step is None and found.is_false_alarm is False


def test_columns_of_other_names_are_mapped_and_sparse_curves_read_between_their_points(tmp_path: Path) -> None:
    (tmp_path / "c.csv").write_text("# where from\nstep,reward,acc\n0,0.2,0.1\n4,0.4,\n")
    rows = read_source(tmp_path / "c.csv", {"reward": "vote/reward_mean", "acc": "eval/average_accuracy"})
    assert [step for step, _ in rows] == [0, 4, 4, 4, 4], "what is between two points is known from the later one on"
    assert [round(row["vote/reward_mean"], 3) for _, row in rows] == [0.2, 0.25, 0.3, 0.35, 0.4]
    assert [step for step, row in rows if "eval/average_accuracy" in row] == [0]


@pytest.mark.parametrize(
    ("text", "columns", "error", "said"),
    [
        ("step,reward\n0,n/a\n", REWARD, DataError, "row 1, reward"),
        ("time,reward\n0,0.2\n", REWARD, DataError, "no column `step` .columns: time, reward"),
        (
            "step,score\n0,0.2\n",
            {"reward": "vote/reward_mean"},
            ConfigError,
            "no column 'reward' .columns: step, score",
        ),
        ("step,acc\n0,0.1\n", {}, DataError, "--column METRIC=COLUMN"),
        ("step,acc\n0,0.1\n", {"acc": "eval/acc"}, ConfigError, "--column: metric 'eval/acc' is not registered"),
        (None, {}, DataError, "expected a run directory"),
    ],
)
def test_curves_that_cannot_be_read_say_why(
    tmp_path: Path, text: str | None, columns: dict[str, str], error: type[Exception], said: str
) -> None:
    if text is not None:
        (tmp_path / "c.csv").write_text(text)
    with pytest.raises(error, match=said):
        read_source(tmp_path / "c.csv", columns)


def test_a_run_s_superseded_rows_are_left_out(tmp_path: Path) -> None:
    rows = [
        {"step": 0, "branch": 0, "incarnation": 0, "vote/reward_mean": 0.1},
        {"step": 1, "branch": 0, "incarnation": 0, "vote/reward_mean": 0.9},
        {"step": 1, "branch": 1, "incarnation": 1, "vote/reward_mean": 0.2, "audit/label_accuracy": 0.5},
    ]
    path = tmp_path / "metrics.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert [row["vote/reward_mean"] for _, row in read_source(tmp_path, {})] == [0.1, 0.2]
    assert read_source(path, {}) == read_source(tmp_path, {})


def test_picking_ranks_evaluations_by_health_the_earlier_first_on_a_tie(tmp_path: Path) -> None:
    healths = {0: 0.4, 4: 0.6, 8: 0.6, 12: 0.1}
    rows = [{"step": s, "branch": 0, "incarnation": 0, "eval/health": h} for s, h in healths.items()]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert [step for step, _ in pick(tmp_path)] == [4, 8, 0, 12]
    (tmp_path / "metrics.jsonl").write_text("")
    with pytest.raises(DataError, match="evaluation.data"):
        pick(tmp_path)


def test_a_value_that_is_no_number_says_nothing(tmp_path: Path) -> None:
    (tmp_path / "curves.csv").write_text("step,eval/average_accuracy,eval/health\n0,nan,0.5\n1,0.9,0.9\n2,0.5,0.5\n")
    found = replay(read_source(tmp_path / "curves.csv", {}))
    assert found.peak_step == 1 and found.lost_step is not None


def test_a_collapse_stays_one_however_the_run_goes_on() -> None:
    """SmolLM2-135M-Instruct under its own majority, every 5 steps: it falls by two fifths, and ends above its peak."""
    percent = [50, 57, 61, 58, 41, 35, 42, 55, 56, 61, 61, 59, 60, 59, 62, 61]
    curve = [(5 * index, value / 100) for index, value in enumerate(percent)]
    assert lost_at(curve[:7]) == lost_at(curve) == pytest.approx(15 + 5 * (58 - 54.9) / (58 - 41))


@pytest.mark.parametrize("values", [[], [0.5], [0.0, 0.0, 0.0], [0.0, 0.0, 0.4], [0.6, 0.4, 0.6, 0.7]])
def test_nothing_is_lost_without_a_fall_that_lasts(values) -> None:
    assert lost_at(list(enumerate(values))) is None
