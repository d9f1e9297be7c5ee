"""Tests of the metric registry, the metrics table, the voting metrics and the alarms."""

from __future__ import annotations

import json
import math
import re
from dataclasses import replace
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from quorum.configs.schema import RunConfig
from quorum.host.gpu_load import GpuSample
from quorum.orchestration.driver.reporting.gpu_metrics import gpu_metrics
from quorum.orchestration.monitoring.alarms import ADVICE, GAP, MAX_GAP_LIMIT, Alarms, GapLimit
from quorum.orchestration.monitoring.metrics import METRICS, TIME_PARTS, read_metrics
from quorum.orchestration.monitoring.tool_metrics import TOOL_METRICS
from quorum.orchestration.monitoring.trace import Span
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.monitoring.vote_metrics import OUTCOME_METRICS, vote_metrics
from quorum.orchestration.records.jsonl import append_rows
from quorum.types import Outcome, ScoreReceipt, Tally
from tests.support.builders import make_group, make_receipt, make_scored
from tests.support.run_builder import make_tally
from tests.support.votes import decide

ROOT = Path(__file__).parents[4]


def test_every_metric_has_a_stage_prefix_a_unit_and_a_description() -> None:
    for name, spec in METRICS.items():
        assert re.fullmatch(r"(rollout|vote|guard|learn|sync|time|copy|gpu|audit|eval)/[a-z_]+", name)
        assert len(spec.help) > 10 and spec.unit
    assert {f"time/{part}_seconds" for part in TIME_PARTS} < METRICS.keys()


def test_unregistered_metric_is_rejected_with_a_suggestion(tmp_path: Path) -> None:
    writer = MetricsWriter(tmp_path)
    with pytest.raises(ValueError, match="agreement_mean"):
        writer.log(0, 0, 0, {"vote/agreement_men": 1.0})
    assert not (tmp_path / "metrics.jsonl").exists()


def test_the_table_has_one_row_per_step_from_the_highest_branch_and_incarnation(tmp_path: Path) -> None:
    writer = MetricsWriter(tmp_path)
    writer.log(0, 0, 0, {"learn/grad_norm": 9.0, "learn/loss": 0.0})
    writer.log(1, 0, 0, {"learn/loss": 1.0, "learn/grad_norm": 8.0, "learn/entropy_mean": 1.0})
    writer.log(2, 0, 0, {"learn/loss": 2.0})
    writer.log(1, 0, 1, {"learn/loss": 11.0})
    writer.log(2, 1, 0, {"learn/loss": 22.0})
    writer.log(2, 0, 5, {"learn/loss": 99.0})
    table = read_metrics(tmp_path)
    assert table.column_names == ["step", "branch", "incarnation", "learn/loss", "learn/grad_norm"]
    assert table["learn/loss"].to_pylist() == [0.0, 11.0, 22.0]
    assert table["learn/grad_norm"].to_pylist() == [9.0, None, None]
    assert table["incarnation"].to_pylist() == [0, 1, 0]


def test_rows_of_the_same_step_and_attempt_are_merged(tmp_path: Path) -> None:
    writer = MetricsWriter(tmp_path)
    writer.log(3, 0, 0, {"learn/loss": 0.5, "learn/kl_mean": math.nan})
    writer.log(3, 0, 0, {"eval/average_accuracy": 0.25})
    (row,) = read_metrics(tmp_path).to_pylist()
    assert (row["learn/loss"], row["eval/average_accuracy"], row["learn/kl_mean"]) == (0.5, 0.25, None)


def test_audit_results_are_joined_to_the_row_of_their_step(tmp_path: Path) -> None:
    writer = MetricsWriter(tmp_path)
    writer.log(0, 0, 1, {"learn/loss": 0.5})
    writer.log(1, 0, 1, {"learn/loss": 0.4, "audit/label_accuracy": 0.1})
    (tmp_path / "audit").mkdir()
    key = {"branch": 0, "incarnation": 0}
    append_rows(tmp_path / "audit/labels.jsonl", [{"step": 1, **key, "audit/label_accuracy": 0.9}])
    append_rows(tmp_path / "audit/eval.jsonl", [{"step": 2, **key, "eval/average_accuracy": 0.7, "sources": {}}])
    rows = read_metrics(tmp_path).to_pylist()
    assert [row["audit/label_accuracy"] for row in rows] == [None, 0.9, None]
    assert [row["eval/average_accuracy"] for row in rows] == [None, None, 0.7]


def test_unregistered_metric_in_a_stored_run_is_still_read(tmp_path: Path) -> None:
    rows = [{"step": step, "branch": 0, "incarnation": 0, "learn/of_old": step / 2, "learn/loss": 1} for step in (0, 1)]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    table = read_metrics(tmp_path)
    assert table.column_names[-2:] == ["learn/loss", "learn/of_old"]
    assert table["learn/of_old"].to_pylist() == [0.0, 0.5]


def test_append_removes_a_long_partially_written_line(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text("x" * 200_000)
    append_rows(path, [{"step": 1}])
    assert path.read_text() == '{"step": 1}\n'


def test_registry_matches_the_metric_names_used_in_the_source() -> None:
    literal = re.compile(r'"((?:rollout|vote|guard|learn|sync|time|copy|audit|eval)/[a-z_]+)"')
    logged: set[str] = set()
    for package in ("rollout", "voting", "learner", "orchestration", "quorum"):
        for path in (ROOT / package).rglob("*.py"):
            if path.name not in ("report.py", "display.py", "summary.py"):
                text = path.read_text()
                # Skip the registry's own table.
                logged |= set(literal.findall(text.partition("METRICS: dict")[2] or text))
    logged |= {f"time/{part}_seconds" for part in TIME_PARTS} | {*OUTCOME_METRICS.values()} | TOOL_METRICS
    logged |= {f"time/{part}_seconds" for part in ("evaluation", "save")}
    logged |= {f"learn/{part}_seconds" for part in ("forward", "backward", "optimizer")}
    spans = [Span(name, 0.0, 1.0) for name in (*TIME_PARTS[:-1], "evaluation", "save")]
    logged |= gpu_metrics([GpuSample(0.5, 1.0, 1.0)], spans).keys()
    assert logged - METRICS.keys() == set()
    assert METRICS.keys() - logged == set()


def tally(group_id: int, *answers: str | None, outcome: Outcome = Outcome.UNPARSED) -> Tally:
    return make_tally(group_id, answers, outcome)


def receipt(group_id: int, reward_sum: float) -> ScoreReceipt:
    return make_receipt(make_scored(make_group([[1]] * 4, group_id=group_id), [reward_sum, 0, 0, 0]))


def test_vote_metrics_of_four_groups_match_expected_values() -> None:
    tallies = [
        tally(0, "7", "7", "7", "7"),
        tally(1, "7", "7", "3", None),
        tally(2, None, None, None, None, outcome=Outcome.TRUNCATED),
        tally(3, "2", "2", "2", "1"),
    ]
    resolutions = [*map(decide, tallies[:3]), replace(decide(tallies[3]), provenance="ground_truth")]
    values = vote_metrics(tallies, resolutions, [receipt(0, 4), receipt(1, 2), receipt(3, 3)])
    assert values.keys() <= METRICS.keys()
    expected = {
        "vote/reward_mean": 9 / 12,
        "vote/unjudged_share": 0.0,
        "vote/agreement_mean": 2.25 / 4,
        "vote/margin_mean": (4 + 1 + 0 + 2) / 4 / 4,
        "vote/majority_ratio_mean": (4 + 2 + 0 + 3) / 4 / 4,
        "vote/abstain_share": 5 / 16,
        "vote/answered_share": 11 / 16,
        "vote/unparsed_share": 1 / 16,
        "vote/invalid_share": 0.0,
        "vote/ineligible_share": 0.0,
        "vote/truncated_share": 4 / 16,
        "vote/timed_out_share": 0.0,
        "vote/error_share": 0.0,
        "vote/doubtful_share": 0.0,
        "vote/stopped_share": 0.0,
        "vote/unanimous_share": 1 / 4,
        "vote/no_label_share": 1 / 4,
        "vote/kept_share": 3 / 4,
        "vote/distinct_answers_per_prompt": 5 / 4,
        "vote/answer_entropy_mean": (
            0
            - (2 / 3 * math.log(2 / 3) + 1 / 3 * math.log(1 / 3))
            - (3 / 4 * math.log(3 / 4) + 1 / 4 * math.log(1 / 4))
        )
        / 3,
        "vote/modal_answer_entropy": -(2 / 3 * math.log(2 / 3) + 1 / 3 * math.log(1 / 3)),
        "vote/distinct_answers": 2,
        "vote/modal_answer_share": 2 / 3,
        "vote/num_intransitive_merges": 0,
        "vote/num_revealed_labels": 1,
        "vote/num_undecided_pairs": 0,
        "vote/weight_mean": 1,
        "vote/penalised_share": 0,
    }
    assert values == pytest.approx(expected)
    assert vote_metrics([], [], []) == {}
    changed = [replace(receipt(0, 4), weight=0.25), replace(receipt(1, 0), weight=0.5, penalty=1.0), receipt(3, 3)]
    weighed = vote_metrics(tallies, resolutions, changed)
    assert (weighed["vote/weight_mean"], weighed["vote/penalised_share"]) == pytest.approx((1.75 / 3, 1 / 3))


def test_majority_ratio_counts_abstentions_and_ignores_ties() -> None:
    tie = tally(0, "a", "a", "b", "b", None)
    values = vote_metrics([tie], [decide(tie)], [])
    assert values["vote/majority_ratio_mean"] == 2 / 5 and values["vote/agreement_mean"] == 0


def test_stopped_completions_do_not_affect_abstention_unanimity_or_mean_reward() -> None:
    votes = tally(0, "1", "1", None, None)
    stopped = replace(votes, outcomes=(*votes.outcomes[:2], Outcome.STOPPED, Outcome.STOPPED))
    paid = receipt(0, 2.0)
    values = vote_metrics([stopped], [decide(votes)], [paid])
    assert (values["vote/abstain_share"], values["vote/stopped_share"]) == (0.0, 0.5)
    assert (values["vote/unanimous_share"], values["vote/reward_mean"]) == (1.0, 1.0)
    assert (values["vote/agreement_mean"], values["vote/majority_ratio_mean"]) == (0.5, 0.5)


def test_label_flips_and_support_count_only_comparable_prompts() -> None:
    arguments = [tally(0, "1")], [decide(tally(0, "1"))], []
    assert vote_metrics(*arguments, label_flips=[True, None, False, False])["vote/label_flip_share"] == 1 / 3
    assert "vote/label_flip_share" not in vote_metrics(*arguments, label_flips=[None])
    assert "vote/label_flip_share" not in vote_metrics(*arguments)
    values = vote_metrics(*arguments, supported=[True, None, False, True, True])
    assert values["vote/supported_share"] == 3 / 4
    assert values["vote/supported_noise"] == pytest.approx((4 / 6 * 2 / 6 / 4) ** 0.5)
    assert "vote/supported_share" not in vote_metrics(*arguments, supported=[None])


@pytest.mark.parametrize(("jury", "agrees"), [((0, 0, 1), 1.0), ((1, 1, 0), 0.0), ((0, 1), 0.0)])
def test_teacher_agreement_requires_the_same_majority_answer(jury: tuple[int, ...], agrees: float) -> None:
    votes = [tally(0, "7", "7", "8"), tally(1, "1", "1")]
    judged = [replace(one, jury=own, jury_provenance="momentum") for one, own in zip(votes, (jury, (-1,)), strict=True)]
    values = vote_metrics(judged, [*map(decide, votes)], [])
    assert values["vote/teacher_agreement"] == agrees and "vote/view_agreement" not in values


# ---- Alarms

LIMITS = {"vote/truncated_share": 0.3, "vote/unparsed_share": 0.2}


def test_alarm_message_gives_metric_value_limit_and_advice() -> None:
    (sentence,) = Alarms(LIMITS).check({"vote/truncated_share": 0.421, "vote/unparsed_share": 0.1})
    assert "vote/truncated_share is 42.1%, above its limit of 30.0%" in sentence
    assert "rollout.max_completion_tokens" in sentence and sentence.endswith(".")


@pytest.mark.parametrize("limits", [{"vote/truncated": 0.1}, {"vote/truncated_share": math.nan}])
def test_invalid_alarm_limit_is_rejected(limits: dict[str, float]) -> None:
    with pytest.raises(ValueError, match="vote/truncated"):
        Alarms(limits)


@pytest.mark.parametrize(
    ("values", "said"),
    [
        pytest.param([0.1, 0.3, 0.4, 0.3], [1], id="stays above"),
        pytest.param([0.21, 0.19, 0.21, 0.11, 0.3], [0], id="oscillates around the limit"),
        pytest.param([0.3, 0.1, 0.3, 0.0, 0.15, 0.25], [0, 2, 5], id="recovers in between"),
        pytest.param([0.3, None, 0.3], [0], id="not measured in between"),
    ],
)
def test_alarm_is_repeated_only_after_the_metric_has_recovered(values: list[float | None], said: list[int]) -> None:
    watch = Alarms({"vote/error_share": 0.2})
    assert [step for step, value in enumerate(values) if watch.check({"vote/error_share": value})] == said


def test_advice_names_metrics_and_settings_that_exist() -> None:
    assert ADVICE.keys() <= METRICS.keys()
    text = " ".join(ADVICE.values())
    assert set(re.findall(r"[a-z]+/[a-z_]+", text)) <= METRICS.keys()
    for section, field in re.findall(r"\b(voting|rollout|data|learner)\.(\w+)", text):
        assert field in RunConfig.model_fields[section].annotation.model_fields  # type: ignore[union-attr]


def test_an_alarm_that_was_raised_before_an_interruption_is_not_raised_again() -> None:
    name = "vote/truncated_share"
    alarms = Alarms({name: 0.3})
    assert len(alarms.check({name: 0.5})) == 1
    going_on = Alarms({name: 0.3}, alarms.raised)
    assert going_on.check({name: 0.5}) == []
    assert going_on.check({name: 0.1}) == [] and going_on.raised == ()
    assert len(going_on.check({name: 0.5})) == 1


USUAL = [0.002, 0.0021, 0.0019, 0.0022, 0.002, 0.0018, 0.002, 0.0021, 0.002, 0.0019]


def steps_with_an_alarm(gaps: list[float], *, has_usual: bool = True) -> list[int]:
    alarms, limit = Alarms({GAP: MAX_GAP_LIMIT}), GapLimit((), has_usual=has_usual)
    said = []
    for step, gap in enumerate(gaps):
        alarms.move_limit(GAP, limit.update(gap))
        if alarms.check({GAP: gap}):
            said.append(step)
    return said


def test_logprob_gap_above_0_1_raises_an_alarm_from_the_first_step() -> None:
    assert steps_with_an_alarm([0.11]) == [0]
    assert steps_with_an_alarm([0.09, 0.11, 0.12]) == [1]


def test_logprob_gap_of_five_times_the_early_median_raises_an_alarm_after_ten_steps() -> None:
    assert steps_with_an_alarm([*USUAL, 0.0099, 0.0101, 0.0101]) == [11]
    assert steps_with_an_alarm([*USUAL[:9], 0.0101]) == []
    assert steps_with_an_alarm([*USUAL, 0.0101], has_usual=False) == []


def test_gap_limit_skips_steps_without_an_update_and_survives_a_resume() -> None:
    limit = GapLimit((), has_usual=True)
    for gap in [*USUAL[:5], None, *USUAL[5:]]:
        assert limit.update(gap) == MAX_GAP_LIMIT
    assert limit.update(0.5) == GapLimit(limit.first, has_usual=True).update(0.5) == pytest.approx(0.01)


def test_published_runs_raise_no_logprob_gap_alarm() -> None:
    runs: dict[tuple[str, str, int], list[float]] = {}
    for path in (ROOT / "docs/results").glob("*.parquet"):
        for row in pq.read_table(path, columns=["arm", "seed", "step", GAP]).sort_by("step").to_pylist():
            if row[GAP] is not None:
                runs.setdefault((path.name, row["arm"], row["seed"]), []).append(row[GAP])
    assert len(runs) > 100
    assert [name for name, gaps in runs.items() if steps_with_an_alarm(gaps)] == []
