"""Tests the guard's actions on synthetic metrics, including their records, resumes and rollback targets."""

from __future__ import annotations

import json
import math
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.schema import GuardSection
from quorum.errors import StoppedByGuard
from quorum.orchestration.driver.guard_actions import GuardActions, RollbackOrdered, complete_rollback
from quorum.orchestration.records.checkpoint import checkpoint_steps, latest_checkpoint, roll_back_checkpoints
from quorum.orchestration.records.guard_record import GuardRecord, Intervention
from quorum.orchestration.records.jsonl import append_rows
from tests.support.captured_log import CapturedLog
from tests.support.checkpoints import state

ONLY = {"detectors": [{"name": "health", "options": {"loss": 0.1}}]}


def section(**fields: Any) -> GuardSection:
    return GuardSection.model_validate({**ONLY, **fields})


def make(path: Path, guard: GuardSection, branch: int = 0, step: int = 0) -> tuple[GuardActions, list[str]]:
    said = CapturedLog()
    return GuardActions(guard, path, branch, step, lambda: None), said


def drive(guarding: GuardActions, path: Path, health: dict[int, float], first: int = 0, branch: int = 0) -> None:
    """Feed the guard as the training loop does: an evaluation row before each step, then the step's row."""
    for step in sorted(one for one in health if one >= first):
        row = {"eval/agreement_mean": 0.5, "eval/health": health[step]}
        write(path, step, branch, {**row, "guard/score": guarding.see(step, row)})
        guarding.act(step)
        write(path, step, branch, {"guard/score": guarding.see(step, {"vote/agreement_mean": 0.5})})


def write(path: Path, step: int, branch: int, values: dict[str, float]) -> None:
    append_rows(path / "metrics.jsonl", [{"step": step, "branch": branch, "incarnation": branch, **values}])


def checkpoint(path: Path, step: int, branch: int = 0) -> None:
    folder = path / "checkpoints" / f"step-{step:06d}"
    folder.mkdir(parents=True)
    (folder / "state.json").write_text(json.dumps(asdict(replace(state(step), branch=branch))))
    (path / "checkpoints" / "latest").write_text(folder.name + "\n")


FALLING = {0: 0.8, 1: 0.85, 2: 0.9, 3: 0.85, 4: 0.7, 5: 0.6}


def test_alarm_without_actions_is_logged_and_recorded(tmp_path: Path) -> None:
    guarding, said = make(tmp_path, section())
    drive(guarding, tmp_path, FALLING)
    warning, alarm = said
    assert "warning after 3 steps" in warning and "alarm after 4 steps" in alarm
    assert "70.0%, compared with its best of 90.0% after step 2" in alarm and "Actions: none" in alarm
    assert [row.kind for row in GuardRecord(tmp_path).rows] == ["warning", "alarm"]


def test_lower_lr_and_raise_kl_apply_at_the_alarm_and_after_patience(tmp_path: Path) -> None:
    guard = section(on_alarm=["lower_lr", "raise_kl"], patience_steps=2, learning_rate_factor=0.5, kl_factor=3.0)
    guarding, _ = make(tmp_path, guard)
    drive(guarding, tmp_path, {**FALLING, 6: 0.5})
    assert [(row.step, row.actions) for row in GuardRecord(tmp_path).rows if row.actions] == [
        (4, ("lower_lr", "raise_kl")),
        (6, ("lower_lr", "raise_kl")),
    ]
    assert [guarding.factors(step).learning_rate for step in (3, 4, 5, 6)] == [1.0, 0.5, 0.5, 0.25]
    assert guarding.factors(6).kl == 9.0


def test_extended_run_replays_its_last_evaluation(tmp_path: Path) -> None:
    guard = section(on_alarm=["lower_lr"])
    first, _ = make(tmp_path, guard)
    drive(first, tmp_path, {step: FALLING[step] for step in range(4)})
    first.see(4, {"eval/health": FALLING[4]})
    first.act(4)
    write(tmp_path, 4, 0, {"eval/agreement_mean": 0.5, "eval/health": FALLING[4]})
    longer, said = make(tmp_path, guard, step=4)
    longer.replay_evaluation(4)
    longer.act(4)
    assert longer.factors(4).learning_rate == 0.5 and "are undone" not in "".join(said)


def test_repeated_step_without_an_alarm_undoes_the_intervention(tmp_path: Path) -> None:
    guard = section(on_alarm=["lower_lr"])
    first, _ = make(tmp_path, guard)
    drive(first, tmp_path, FALLING)
    assert first.factors(5).learning_rate == 0.5
    well = {2: 0.9, 3: 0.91, 4: 0.92, 5: 0.6}
    second, said = make(tmp_path, guard, step=2)
    drive(second, tmp_path, well, first=2)
    assert said[0].startswith("guard: the actions taken after 4 steps are undone")
    assert [second.factors(step).learning_rate for step in (4, 5)] == [1.0, 0.5], "lowered once, at the new alarm"
    third, _ = make(tmp_path, guard, step=2)
    drive(third, tmp_path, FALLING, first=2)
    assert [third.factors(step).learning_rate for step in (4, 5)] == [0.5, 0.5]


@pytest.mark.parametrize("health", [0.92, 0.85])
def test_action_at_the_checkpoint_stays_whatever_the_detectors_say_now(tmp_path: Path, health: float) -> None:
    """A new stretch clears the detectors. They then raise nothing at the checkpoint, or only a warning."""
    first, _ = make(tmp_path, section(on_alarm=["lower_lr"]))
    drive(first, tmp_path, {step: FALLING[step] for step in range(5)})
    guard = section(on_warning=["lower_lr"], on_alarm=["lower_lr"])
    resumed = GuardActions(guard, tmp_path, 0, 4, lambda: None, incarnation=1)
    resumed._active_alerts.clear()
    drive(resumed, tmp_path, {4: health}, first=4)
    assert (resumed.factors(4).learning_rate, resumed.first_reusable_attempt) == (0.5, 0)


def test_resume_repeats_alarms_but_applies_actions_once(tmp_path: Path) -> None:
    guard = section(on_alarm=["lower_lr"], patience_steps=2)
    calm, said = make(tmp_path / "calm", guard)
    (tmp_path / "calm").mkdir()
    drive(calm, tmp_path / "calm", {**FALLING, 6: 0.5, 7: 0.5})
    whole = GuardRecord(tmp_path / "calm").rows
    for again_from in range(8):
        path = tmp_path / f"resumed-{again_from}"
        path.mkdir()
        first, _ = make(path, guard)
        drive(first, path, {**FALLING, 6: 0.5})
        second, _ = make(path, guard, step=again_from)
        drive(second, path, {**FALLING, 6: 0.5, 7: 0.5}, first=again_from)
        assert GuardRecord(path).rows == whole
        assert second.factors(7) == calm.factors(7)


def test_rollback_is_recorded_and_targets_the_healthiest_checkpoint(tmp_path: Path) -> None:
    for step in (1, 2, 4):
        checkpoint(tmp_path, step)
    guarding, _ = make(tmp_path, section(on_alarm=["lower_lr", "rollback"]))
    with pytest.raises(RollbackOrdered) as caught:
        drive(guarding, tmp_path, FALLING)
    assert caught.value.step == 2
    record = GuardRecord(tmp_path)
    assert record.branch == 1 and record.rows[-1].rollback_to == 2
    complete_rollback(tmp_path)
    complete_rollback(tmp_path)
    found = latest_checkpoint(tmp_path)
    assert found is not None and found[1].step == 2 and checkpoint_steps(tmp_path) == [1, 2]
    again, said = make(tmp_path, section(on_alarm=["lower_lr", "rollback"]), branch=1, step=2)
    drive(again, tmp_path, {2: 0.9, 3: 0.91}, first=2, branch=1)
    assert said == [] and again.factors(3).learning_rate == 0.5, "the lower rate survives the rollback"


def test_rollback_without_checkpoints_targets_the_base_model(tmp_path: Path) -> None:
    guarding, _ = make(tmp_path, section(on_alarm=["rollback"]))
    with pytest.raises(RollbackOrdered) as caught:
        drive(guarding, tmp_path, FALLING)
    assert caught.value.step == 0
    checkpoint(tmp_path, 5)  # An attempt saved this and was killed during the rollback.
    complete_rollback(tmp_path)
    assert latest_checkpoint(tmp_path) is None and checkpoint_steps(tmp_path) == []


@pytest.mark.parametrize(("when_spent", "stops"), [("stop", True), ("log", False)])
def test_guard_stops_or_logs_when_no_rollbacks_are_left(tmp_path: Path, when_spent: str, stops: bool) -> None:
    guard = section(on_alarm=["rollback"], max_rollbacks=1, when_spent=when_spent)
    row = {"score": 1.0, "reason": "", "kind": "alarm"}
    GuardRecord(tmp_path).add(Intervention(branch=0, step=9, rollback_to=0, actions=("rollback",), **row))
    checkpoint(tmp_path, 2, branch=1)
    guarding, said = make(tmp_path, guard, branch=1)
    if stops:
        with pytest.raises(StoppedByGuard, match=r"from step 2: `quorum export .* --step 2`") as caught:
            drive(guarding, tmp_path, FALLING, branch=1)
        assert caught.value.exit_code == 6
    else:
        drive(guarding, tmp_path, FALLING, branch=1)
        assert any("alarm" in line for line in said)
    assert GuardRecord(tmp_path).branch == 1


@pytest.mark.parametrize("more", [{"max_rollbacks": 1}, {"when_spent": "log"}])
def test_resume_can_raise_the_rollback_limit_or_disable_the_stop(tmp_path: Path, more: dict[str, Any]) -> None:
    checkpoint(tmp_path, 2)
    spent = {"on_alarm": ["lower_lr", "rollback"], "max_rollbacks": 0}
    guarding, _ = make(tmp_path, section(**spent))
    with pytest.raises(StoppedByGuard):
        drive(guarding, tmp_path, FALLING)
    again, said = make(tmp_path, section(**{**spent, **more}), step=4)
    if "when_spent" in more:
        drive(again, tmp_path, FALLING, first=4)
        assert said[0].endswith("Actions: lower_lr.")
    else:
        with pytest.raises(RollbackOrdered) as caught:
            drive(again, tmp_path, FALLING, first=4)
        assert caught.value.step == 2
    assert again.factors(5).learning_rate == 0.5, "lowered once"


def test_actions_added_on_resume_are_applied_once(tmp_path: Path) -> None:
    checkpoint(tmp_path, 2)
    first, _ = make(tmp_path, section(on_alarm=["lower_lr", "stop"]))
    with pytest.raises(StoppedByGuard):
        drive(first, tmp_path, FALLING)
    assert first.first_reusable_attempt == 0
    second = GuardActions(section(on_alarm=["lower_lr", "raise_kl", "rollback"]), tmp_path, 0, 4, lambda: None, 1)
    with pytest.raises(RollbackOrdered) as caught:
        drive(second, tmp_path, FALLING, first=4)
    assert caught.value.step == 2 and second.first_reusable_attempt == 1
    assert second.factors(5).learning_rate == first.factors(5).learning_rate == 0.5, "lowered once"
    assert second.factors(5).kl > 1


def test_rollback_without_evaluations_targets_the_last_healthy_step(tmp_path: Path) -> None:
    for step in (4, 12, 14):
        checkpoint(tmp_path, step)
    detector = {"name": "modal_answer", "options": {"window": 5, "min_history": 5}}
    guarding, _ = make(tmp_path, GuardSection.model_validate({"detectors": [detector], "on_alarm": ["rollback"]}))
    with pytest.raises(RollbackOrdered) as caught:
        for step in range(16):
            guarding.act(step)
            guarding.see(step, {"vote/modal_answer_share": 0.1 if step < 10 else 0.9})
    assert caught.value.step == 4


def test_interrupted_rollback_is_completed_without_touching_the_new_branch(tmp_path: Path) -> None:
    for step, branch in [(2, 0), (4, 0), (6, 0), (8, 1)]:
        checkpoint(tmp_path, step, branch)
    (tmp_path / "checkpoints" / "latest").unlink()  # The run is killed at this point.
    (tmp_path / "checkpoints" / "step-000004" / "state.json").unlink()
    roll_back_checkpoints(tmp_path, 0, branch=1)
    assert [path.name for path in (tmp_path / "checkpoints").iterdir()] == ["step-000008"]
    roll_back_checkpoints(tmp_path / "none", 0, branch=1)


def test_warning_triggers_periodic_evaluations(tmp_path: Path) -> None:
    guard = {"detectors": [{"name": "kl", "options": {"min_history": 5, "persist": 1}}], "patience_steps": 4}
    guarding, _ = make(tmp_path, GuardSection.model_validate(guard))
    asked = []
    for step in range(16):
        if guarding.needs_evaluation(step):
            asked.append(step)
            guarding.see(step, {"eval/agreement_mean": 0.5})
        guarding.see(step, {"learn/kl_mean": 0.01 if step < 8 else 0.5 * step})
    assert asked == [9, 13]


def test_early_kl_jump_triggers_an_evaluation_without_a_warning(tmp_path: Path) -> None:
    guarding, _ = make(tmp_path, GuardSection(patience_steps=1))
    asked = []
    for step in range(12):
        if guarding.needs_evaluation(step):
            asked.append(step)
        kl = {3: math.nan, 8: 0.2}.get(step, 0.01 + 0.001 * step)
        assert guarding.see(step, {"learn/kl_mean": kl}) < 0.5
    assert asked == [9]


def test_alarm_stop_takes_precedence_over_warning_rollback(tmp_path: Path) -> None:
    guarding, _ = make(tmp_path, section(on_warning=["lower_lr", "rollback"], on_alarm=["stop"]))
    with pytest.raises(StoppedByGuard, match="guard.on_warning"):
        drive(guarding, tmp_path, {0: 0.9, 1: 0.9, 2: 0.4})
    assert GuardRecord(tmp_path).rows[-1].actions == ("lower_lr", "stop")


@pytest.mark.parametrize(("num_prompts", "actions", "warns"), [(4, (), False), (8, (), True), (4, ("lower_lr",), True)])
def test_tiny_steps_give_no_early_warning_unless_it_has_an_action(tmp_path, num_prompts, actions, warns):
    guard = GuardActions(GuardSection(on_warning=actions), tmp_path, 0, 0, lambda: None)
    for step, share in enumerate((1.0, 0.5)):
        guard.see(step, {"rollout/num_groups": num_prompts, "vote/supported_noise": 0.2, "vote/supported_share": share})
        guard.act(step + 1)
    assert (tmp_path / "guard.jsonl").exists() == warns


@pytest.mark.parametrize(
    ("num_prompts", "support", "actions", "warns"),
    [(8, 1.0, (), False), (16, 1.0, (), True), (8, 0.5, (), True), (8, 1.0, ("lower_lr",), True)],
    ids=["two prompts", "four prompts", "second detector", "action"],
)
def test_two_prompts_may_share_an_answer_by_chance(tmp_path, num_prompts, support, actions, warns):
    guard = GuardActions(GuardSection(on_warning=actions), tmp_path, 0, 0, lambda: None)
    for step, (modal, supported) in enumerate([(0.125, 1.0)] * 5 + [(0.25, 1.0), (0.25, support)]):
        votes = {"vote/modal_answer_share": modal, "vote/supported_share": supported, "vote/supported_noise": 0.2}
        score = guard.see(step, {"rollout/num_groups": num_prompts, **votes})
        guard.act(step + 1)
    assert 0.5 <= score < 1
    assert (tmp_path / "guard.jsonl").exists() == warns
