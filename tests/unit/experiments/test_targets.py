"""Tests for comparing runs with published targets, and for the shipped targets file."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.load import preset_names
from quorum.errors import ConfigError
from quorum.experiments.targets import Target, check_targets, load_targets, read_run_rows
from quorum.orchestration.config_loader import load_run_config

ACCURACY = "eval/average_accuracy"


def target(**changes: Any) -> Target:
    fields = {"metric": ACCURACY, "steps": [100, 300], "from": "Fig. 2", **changes}
    return Target.model_validate(fields)


def rows(*values: float | None, metric: str = ACCURACY) -> list[dict[str, Any]]:
    """Build one metrics row per value, at steps 0, 100, 200 and so on."""
    return [{"step": 100 * index, metric: value} for index, value in enumerate(values)]


@pytest.mark.parametrize(
    ("of", "bound", "status", "step"),
    [
        ("last", {"at_least": 0.3}, "missed", 300),
        ("last", {"at_most": 0.2}, "met", 300),
        ("max", {"at_least": 0.3}, "met", 200),
        ("any", {"at_least": 0.3}, "met", 200),
        ("any", {"at_least": 0.4}, "missed", 300),
        ("all", {"at_least": 0.2}, "met", 300),
        ("all", {"at_least": 0.25}, "missed", 100),
        ("last", {"about": 0.22, "tolerance": 0.02}, "met", 300),
        ("last", {"about": 0.22, "tolerance": 0.01}, "missed", 300),
    ],
)
def test_target_is_checked_only_within_its_step_range(of: str, bound: dict[str, float], status: str, step: int) -> None:
    # Rows outside the steps (0 and 400) would change every verdict.
    [check] = check_targets(rows(0.9, 0.21, 0.3, 0.2, 0.0), [target(of=of, **bound)])
    assert (check.status, check.step) == (status, step)


@pytest.mark.parametrize(
    ("of", "bound", "status"),
    [
        ("all", {"at_least": 0.2}, "not_measured"),
        ("all", {"at_least": 0.25}, "missed"),
        ("any", {"at_least": 0.4}, "not_measured"),
        ("any", {"at_least": 0.3}, "met"),
        ("max", {"about": 0.3, "tolerance": 0.01}, "not_measured"),
        ("last", {"at_least": 0.3}, "not_measured"),
    ],
)
def test_target_stays_unmeasured_while_later_steps_could_change_it(
    of: str, bound: dict[str, float], status: str
) -> None:
    [check] = check_targets(rows(0.9, 0.21, 0.3), [target(of=of, **bound)])
    assert check.status == status


def test_unmeasured_target_is_not_met() -> None:
    late, never = target(at_most=1.0, steps=[500, 600]), target(metric="vote/agreement_mean", at_most=1.0)
    checks = check_targets(rows(0.1, 0.2, None), [late, never])
    assert [(check.status, check.value) for check in checks] == [("not_measured", None)] * 2
    assert checks[0].sentence.startswith("not measured")


def test_sets_are_weighted_equally_and_must_all_be_present() -> None:
    sources = {"a": {"average_accuracy": [0.2, 0, 1]}, "b": {"average_accuracy": [0.4, 0, 1]}}
    row = {"step": 100, ACCURACY: 0.9, "sources": sources}
    both = target(sets=["a", "b"], about=0.3, tolerance=0.001)
    assert check_targets([row], [both])[0].value == pytest.approx(0.3)
    assert check_targets([row], [target(sets=["a", "c"], at_least=0.0)])[0].status == "not_measured"


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"at_least": 0.1, "at_most": 0.2}, "exactly one"),
        ({}, "exactly one"),
        ({"at_least": 0.1, "tolerance": 0.1}, "`tolerance` needs the field `about`"),
        ({"at_least": 0.1, "steps": [3, 1]}, "start <= end"),
        ({"at_least": 0.1, "metric": "eval/avrage_accuracy"}, "did you mean eval/average_accuracy"),
        ({"at_least": 0.1, "metric": "learn/kl_mean", "sets": ["a"]}, "not measured by data source"),
        ({"at_least": 0.1, "unit": "x"}, "unit"),
    ],
)
def test_invalid_target_is_rejected(tmp_path: Path, changes: dict[str, Any], message: str) -> None:
    fields = {"metric": ACCURACY, "steps": [0, 1], "from": "x", **changes}
    path = tmp_path / "targets.yaml"
    path.write_text(json.dumps({"tolerance": 0.1, "presets": {"p": [fields]}}))
    with pytest.raises(ConfigError, match=message):
        load_targets(path)


def test_superseded_rows_are_ignored(tmp_path: Path) -> None:
    (tmp_path / "audit").mkdir()
    evaluations = [
        {"step": 100, "branch": 0, "incarnation": 1, ACCURACY: 0.1, "sources": {}},
        {"step": 100, "branch": 0, "incarnation": 0, ACCURACY: 0.9, "sources": {}},
    ]
    (tmp_path / "audit" / "eval.jsonl").write_text("".join(json.dumps(row) + "\n" for row in evaluations))
    (tmp_path / "metrics.jsonl").write_text('{"step": 100, "branch": 0, "incarnation": 0, "learn/kl_mean": 0.5}\n')
    step = [100, 100]
    wanted = [target(about=0.1, tolerance=0, steps=step), target(metric="learn/kl_mean", at_least=0.5, steps=step)]
    checks = check_targets(read_run_rows(tmp_path), wanted)
    assert [check.status for check in checks] == ["met", "met"]


def test_targets_file_covers_exactly_the_paper_presets() -> None:
    targets = load_targets()
    assert sorted(targets) == [name for name in preset_names() if name.startswith("paper/")]
    for name, one in targets.items():
        assert one and (not isinstance(one, str) or one.startswith("none: ")), name


@pytest.mark.slow
def test_targets_can_be_measured_by_their_presets() -> None:
    for name, one in load_targets().items():
        config = load_run_config(name)
        evaluated = {Path(source.path).stem.replace("dapo_heldout", "dapo") for source in config.evaluation.data}
        cadence = config.evaluation.every_steps
        for target in () if isinstance(one, str) else one:
            assert set(target.sets) <= evaluated, (name, target)
            first, last = target.steps
            steps = {0, *range(0, config.run.num_steps, cadence), config.run.num_steps}
            assert any(first <= step <= last for step in steps), (name, target.steps)
