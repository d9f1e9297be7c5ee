"""Tests of storing benchmark results and comparing them with a baseline."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from quorum.bench.results import BenchResult, Median, better_direction, compare, read_baseline, write_result
from quorum.errors import ConfigError, DataError

RESULT = BenchResult(
    "toy",
    {"over_bare": Median([1.2, 1.0, 1.1]), "tokens_per_second": Median([90.0, 110.0, 100.0]), "tokens_equal": True},
    seed=3,
    repeats=3,
    workload={"workload": "short"},
)
WORKLOAD = {"workload": "short", "seed": 3}


def stored(tmp_path: Path, **changes: Any) -> Path:
    path = tmp_path / "base.json"
    write_result(path, RESULT)
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))
    return path


def test_a_result_stores_machine_versions_revision_and_every_repeat(tmp_path: Path) -> None:
    document = read_baseline(stored(tmp_path), "toy", WORKLOAD)
    assert document["figures"] == {"over_bare": 1.1, "tokens_per_second": 100.0, "tokens_equal": True}
    assert document["spread"]["over_bare"] == {"lowest": 1.0, "highest": 1.2, "values": [1.2, 1.0, 1.1]}
    assert "cores" in document["machine"] and "python" in document["versions"]
    assert set(document) >= {"revision", "repeats", "schema"}


def test_the_table_shows_median_and_spread_of_every_figure() -> None:
    head, over, _, equal = RESULT.table().splitlines()
    assert head.split() == ["figure", "median", "lowest", "highest"]
    assert over.split() == ["over_bare", "1.1", "1", "1.2"]
    assert equal.split() == ["tokens_equal", "True"]


@pytest.mark.parametrize(
    ("names", "side"),
    [
        ("over_trl over_trl_short math_verify_over_loop share_of_bound_10m hanging_share_of_rate", "higher"),
        ("linear_share_256 wire_share_of_broadcast vote_only_tokens_saved tokens_per_second_3m", "higher"),
        ("step_over_bare startup_over_slowest share_of_step handover_over_copy overlap_over_max", "lower"),
        ("controller_ms_per_group ready_to_first_token_seconds groups_lost peak_mib_3m", "lower"),
        ("trl_tokens_per_second_3m trl_peak_mib_3m bare_seconds fresh_copy_seconds loop_per_second", ""),
        ("completion_tokens_mean trl_rows_3m", ""),
    ],
)
def test_each_figure_has_a_better_direction_except_those_of_the_baseline(names: str, side: str) -> None:
    assert {name: better_direction(name) for name in names.split()} == dict.fromkeys(names.split(), side)


def moved(over: float, rate: float) -> dict[str, Any]:
    return RESULT.document() | {"figures": {"over_bare": over, "tokens_per_second": rate, "tokens_equal": False}}


def test_only_figures_worse_than_the_tolerance_are_reported() -> None:
    baseline = RESULT.document()
    assert compare(baseline, moved(1.2, 91.0), 0.10)[1] == [], "both are 9% worse"
    assert compare(baseline, moved(1.25, 89.0), 0.10)[1] == ["over_bare", "tokens_per_second"]
    assert compare(baseline, moved(0.5, 300.0), 0.0)[1] == [], "improvements never fail"


def test_only_ratios_are_judged_on_another_machine() -> None:
    figures = {"over_bare": 1.1, "tokens_per_second": 100.0, "linear_share_4": 1.0, "gone_seconds": 1.0}
    baseline = RESULT.document() | {"machine": "an abacus", "versions": {"python": "2.7"}, "figures": figures}
    now = moved(2.0, 1.0)
    now["figures"]["linear_share_4"] = 0.5
    text, worse = compare(baseline, now, 0.10)
    assert worse == ["over_bare"]
    for words in ("another machine (an abacus)", "Versions differ: python 2.7 ->", "in the baseline: gone_seconds"):
        assert words in text


def test_a_baseline_of_another_bench_or_workload_is_refused(tmp_path: Path) -> None:
    path = stored(tmp_path)
    with pytest.raises(ConfigError, match="benchmark toy, not other"):
        read_baseline(path, "other", WORKLOAD)
    with pytest.raises(ConfigError, match="seed was 3 and is now 4; workload was 'short' and is now 'spread'"):
        read_baseline(path, "toy", {"workload": "spread", "seed": 4})


@pytest.mark.parametrize("text", ["", "[]", '{"bench": "toy"}', None])
def test_file_that_is_not_a_result_is_refused(tmp_path: Path, text: str | None) -> None:
    if text is not None:
        (tmp_path / "base.json").write_text(text)
    with pytest.raises(DataError, match="--json"):
        read_baseline(tmp_path / "base.json", "toy", WORKLOAD)


def test_result_with_another_schema_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="has schema 99, but this version reads 1"):
        read_baseline(stored(tmp_path, schema=99), "toy", WORKLOAD)
