"""Tests of guard replay: reading curves, measuring the lead over accuracy loss, and the SRT paper's curves."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum.errors import ConfigError, DataError
from quorum.orchestration.guard.guard import pick
from quorum.orchestration.guard.replay import accuracy_loss_step, read_source, replay

CURVES = Path(__file__).parents[4] / "data" / "paper_curves"
REWARD = {"reward": "vote/reward_mean"}


@pytest.mark.parametrize(
    ("name", "encoding", "separator"),
    [("c.csv", "utf-8-sig", ";"), ("C.CSV", "utf-8", "\t"), ("c.tsv", "utf-8", "\t")],
)
def test_spreadsheet_encodings_and_separators_are_supported(
    tmp_path: Path, name: str, encoding: str, separator: str
) -> None:
    text = "step,reward\r\n0,0.2\r\n1,0.4\r\n".replace(",", separator)
    (tmp_path / name).write_bytes(text.encode(encoding))
    (tmp_path / "plain.csv").write_text("step,reward\n0,0.2\n1,0.4\n")
    assert read_source(tmp_path / name, REWARD) == read_source(tmp_path / "plain.csv", REWARD)


def test_transformers_trainer_state_is_read_as_curves(tmp_path: Path) -> None:
    log = [{"step": 0, "reward": 0.2, "loss": 0.0}, {"step": 1, "reward": 0.4}, {"step": 1, "train_runtime": 9.0}]
    (tmp_path / "trainer_state.json").write_text(json.dumps({"global_step": 1, "log_history": log}, indent=2))
    rows = read_source(tmp_path / "trainer_state.json", REWARD)
    assert rows == [(0, {"vote/reward_mean": 0.2}), (1, {"vote/reward_mean": 0.4})]


def test_paper_collapse_is_detected_only_after_accuracy_has_fallen() -> None:
    found = replay(read_source(CURVES / "fig3_srt.csv", {}))
    assert found.peak_step == 250 and found.lost_step == pytest.approx(331, abs=1)
    assert found.alarm_step is not None and 475 < found.alarm_step < 600
    lead = found.lead(found.alarm_step)
    assert lead is not None and lead < -100, "reward, KL and entropy detect only the final collapse"
    assert found.first_trips["entropy_scissors"] < found.alarm_step, "entropy_scissors must trip first"


@pytest.mark.parametrize("name", ["fig3_gold", "fig5_srt"])
def test_stable_paper_runs_raise_no_alarm(name: str) -> None:
    found = replay(read_source(CURVES / f"{name}.csv", {}))
    assert found.alarm_step is None and found.is_false_alarm is False


def test_columns_are_renamed_and_sparse_curves_are_interpolated(tmp_path: Path) -> None:
    (tmp_path / "c.csv").write_text("# where from\nstep,reward,acc\n0,0.2,0.1\n4,0.4,\n")
    rows = read_source(tmp_path / "c.csv", {"reward": "vote/reward_mean", "acc": "eval/average_accuracy"})
    assert [step for step, _ in rows] == [0, 4, 4, 4, 4], "interpolated rows get the next logged step"
    assert [round(row["vote/reward_mean"], 3) for _, row in rows] == [0.2, 0.25, 0.3, 0.35, 0.4]
    assert [step for step, row in rows if "eval/average_accuracy" in row] == [0]


@pytest.mark.parametrize(
    ("text", "columns", "error", "said"),
    [
        ("step,reward\n0,n/a\n", REWARD, DataError, "Row 1 of .* in column reward"),
        ("time,reward\n0,0.2\n", REWARD, DataError, "no column `step` .columns: time, reward"),
        (
            "step,score\n0,0.2\n",
            {"reward": "vote/reward_mean"},
            ConfigError,
            "no column 'reward' .columns: step, score",
        ),
        ("step,acc\n0,0.1\n", {}, DataError, "--column METRIC=COLUMN"),
        ("step,acc\n0,0.1\n", {"acc": "eval/acc"}, ConfigError, "--column: Metric 'eval/acc' is not registered"),
        (None, {}, DataError, "Pass a run directory"),
    ],
)
def test_unreadable_curves_raise_an_error_that_names_the_problem(
    tmp_path: Path, text: str | None, columns: dict[str, str], error: type[Exception], said: str
) -> None:
    if text is not None:
        (tmp_path / "c.csv").write_text(text)
    with pytest.raises(error, match=said):
        read_source(tmp_path / "c.csv", columns)


def test_superseded_rows_are_skipped(tmp_path: Path) -> None:
    rows = [
        {"step": 0, "branch": 0, "incarnation": 0, "vote/reward_mean": 0.1},
        {"step": 1, "branch": 0, "incarnation": 0, "vote/reward_mean": 0.9},
        {"step": 1, "branch": 1, "incarnation": 1, "vote/reward_mean": 0.2, "audit/label_accuracy": 0.5},
    ]
    path = tmp_path / "metrics.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert [row["vote/reward_mean"] for _, row in read_source(tmp_path, {})] == [0.1, 0.2]
    assert read_source(path, {}) == read_source(tmp_path, {})


def test_pick_ranks_evaluations_by_health_and_prefers_the_earlier_on_a_tie(tmp_path: Path) -> None:
    healths = {0: 0.4, 4: 0.6, 8: 0.6, 12: 0.1}
    rows = [{"step": s, "branch": 0, "incarnation": 0, "eval/health": h} for s, h in healths.items()]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert [step for step, _ in pick(tmp_path)] == [4, 8, 0, 12]
    (tmp_path / "metrics.jsonl").write_text("")
    with pytest.raises(DataError, match="evaluation.data"):
        pick(tmp_path)


def test_nan_values_are_ignored(tmp_path: Path) -> None:
    (tmp_path / "curves.csv").write_text("step,eval/average_accuracy,eval/health\n0,nan,0.5\n1,0.9,0.9\n2,0.5,0.5\n")
    found = replay(read_source(tmp_path / "curves.csv", {}))
    assert found.peak_step == 1 and found.lost_step is not None


def test_later_recovery_does_not_change_the_step_of_the_accuracy_loss() -> None:
    """The curve is from self-training of SmolLM2-135M-Instruct. It falls by 40% and then recovers past its peak."""
    percent = [50, 57, 61, 58, 41, 35, 42, 55, 56, 61, 61, 59, 60, 59, 62, 61]
    curve = [(5 * index, value / 100) for index, value in enumerate(percent)]
    assert accuracy_loss_step(curve[:7]) == accuracy_loss_step(curve) == pytest.approx(15 + 5 * (58 - 54.9) / (58 - 41))


@pytest.mark.parametrize("values", [[], [0.5], [0.0, 0.0, 0.0], [0.0, 0.0, 0.4], [0.6, 0.4, 0.6, 0.7]])
def test_accuracy_is_not_lost_without_a_lasting_drop(values) -> None:
    assert accuracy_loss_step(list(enumerate(values))) is None
