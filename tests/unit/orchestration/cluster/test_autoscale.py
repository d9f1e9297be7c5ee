"""Scaling requests, the control actor and the autoscaling policy."""

from __future__ import annotations

import random
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest

from quorum.configs.rollout_sections import AutoscaleSection
from quorum.configs.schema import RolloutSection
from quorum.errors import ResourceError
from quorum.orchestration.cluster.scaling import Autoscaler, Control, Scaling, StepWait, refusal
from tests.support.captured_log import CapturedLog


class Pool:
    """A stand-in for a sampler pool with room for four samplers."""

    def __init__(self, num_samplers: int) -> None:
        self.supervisor = SimpleNamespace(num_wanted=num_samplers, num_lost=0, num_unschedulable=0, history=[])
        self.num_requeued, self.samplers = 0, ()

    @property
    def num_ready(self) -> int:
        return int(self.supervisor.num_wanted)

    def resize(self, num_samplers: int) -> None:
        if num_samplers > 4:
            raise ResourceError("there are places for 4 samplers")
        self.supervisor.num_wanted = num_samplers


class Played:
    """A stand-in for the control actor that answers immediately."""

    def __init__(self) -> None:
        self.exchange = self
        self.order: int | None = None
        self.posted: list[Any] = []

    def remote(self, status: Any) -> Any:
        self.posted.append(status)
        answer: Future[int | None] = Future()
        answer.set_result(self.order)
        self.order = None
        return SimpleNamespace(future=lambda: answer)


def make(num_samplers: int, autoscale: AutoscaleSection | None = None) -> tuple[Scaling, Pool, Played, list[str]]:
    said = CapturedLog()
    pool, control = Pool(num_samplers), Played()
    actors = SimpleNamespace(
        cluster=SimpleNamespace(request_nodes=lambda demands: ""),
        plan=SimpleNamespace(demands=lambda count: [{}] * count),
    )
    policy = None if autoscale is None else Autoscaler(autoscale)
    return Scaling(actors, pool, control, policy=policy), pool, control, said  # type: ignore[arg-type]


def order(scaling: Scaling, control: Played, num_samplers: int) -> None:
    """Send a request and poll until the driver has applied it."""
    control.order = num_samplers
    for _ in range(2):
        scaling._next_look = 0.0
        scaling.poll()


def test_request_changes_the_sampler_count_and_the_status() -> None:
    scaling, pool, control, said = make(2)
    order(scaling, control, 3)
    assert pool.supervisor.num_wanted == 3
    assert said == ["Scaling from 2 to 3 samplers (requested)."]
    assert [status["num_wanted"] for status in control.posted] == [2, 3]
    scaling.poll()
    assert len(control.posted) == 2, "polls are rate-limited"


def test_impossible_request_is_logged_and_changes_nothing() -> None:
    scaling, pool, control, said = make(2)
    order(scaling, control, 9)
    assert pool.supervisor.num_wanted == 2
    assert said == ["Cannot scale to 9 samplers (requested): there are places for 4 samplers."]


def test_policy_adds_a_sampler_when_the_learner_waits() -> None:
    section = AutoscaleSection(min_samplers=1, max_samplers=4, interval_steps=2)
    scaling, pool, _, said = make(2, section)
    scaling.after_step(1, StepWait(0.5, 0.0))
    assert pool.supervisor.num_wanted == 2
    scaling.after_step(2, StepWait(0.5, 0.0))
    assert pool.supervisor.num_wanted == 3
    assert said == ["Scaling from 2 to 3 samplers (the learner waited 50% and samplers idled 0% of the last step)."]


def test_sampler_count_is_constant_without_a_policy() -> None:
    scaling, pool, _, said = make(2)
    for step in range(5):
        scaling.after_step(step, StepWait(0.9, 0.0))
    assert pool.supervisor.num_wanted == 2 and said == []


def test_policy_removes_unplaceable_samplers_and_stops_growing() -> None:
    section = AutoscaleSection(min_samplers=1, max_samplers=4, interval_steps=1, target_wait_ratio=0.1)
    scaling, pool, _, said = make(2, section)
    waits = StepWait(learner_wait_share=0.5, sampler_idle_share=0.0)
    scaling.after_step(1, waits)
    assert pool.supervisor.num_wanted == 3
    pool.supervisor.num_unschedulable = 1
    scaling.after_step(2, waits)
    pool.supervisor.num_unschedulable = 0
    assert pool.supervisor.num_wanted == 2 and "no node has room for more" in said[-1]
    for step in (3, 4):
        scaling.after_step(step, waits)
    assert pool.supervisor.num_wanted == 2


def section(**changes: object) -> AutoscaleSection:
    return AutoscaleSection.model_validate({"min_samplers": 1, "max_samplers": 16, "interval_steps": 2} | changes)


@pytest.mark.parametrize(
    ("wait", "idle", "num_samplers", "steps", "changes", "wanted"),
    [
        (0.3, 0.0, 4, 2, {}, 5),  # the learner waits
        (0.0, 0.5, 4, 2, {}, 3),  # samplers idle, and the others can do the work
        (0.9, 0.0, 4, 1, {}, 4),  # too few steps to tell
        (0.9, 0.0, 16, 2, {}, 16),
        (0.0, 0.99, 1, 2, {}, 1),
        (0.9, 0.0, 15, 2, {"step_samplers": 4}, 16),
        (0.0, 0.99, 3, 2, {"step_samplers": 4, "min_samplers": 2}, 2),
        (0.0, 0.0, 20, 1, {}, 16),  # a count outside the limits is corrected immediately
        (0.0, 0.0, 1, 1, {"min_samplers": 3}, 3),
    ],
)
def test_policy_follows_the_bottleneck_within_its_limits(
    wait: float, idle: float, num_samplers: int, steps: int, changes: dict[str, int], wanted: int
) -> None:
    policy, here = Autoscaler(section(**changes)), {"num_wanted": num_samplers, "num_ready": num_samplers}
    assert [policy.observe(StepWait(wait, idle), **here) for _ in range(steps)][-1] == wanted


class Pipeline:
    """A model of asynchronous training with n samplers. A step takes max(learn, work / n) seconds, plus noise."""

    def __init__(self, learn: float, work: float, noise: float = 0.0) -> None:
        self.learn, self.work, self.noise, self.draws = learn, work, noise, random.Random(0)

    def step(self, num_samplers: int) -> StepWait:
        learn = self.learn * self.draws.uniform(1 - self.noise, 1 + self.noise)
        rollout = self.work / num_samplers * self.draws.uniform(1 - self.noise, 1 + self.noise)
        seconds = max(learn, rollout)
        return StepWait((seconds - learn) / seconds, (seconds - rollout) / seconds)


def numbers(pipeline: Pipeline, start: int, num_steps: int, **changes: object) -> list[int]:
    """Run the policy against `pipeline`, and return the number of samplers in each step."""
    scaling, num_samplers, found = Autoscaler(section(**changes)), start, []
    for _ in range(num_steps):
        found.append(num_samplers)
        wait = pipeline.step(num_samplers)
        num_samplers = scaling.observe(wait, num_wanted=num_samplers, num_ready=num_samplers)
    return found


@pytest.mark.parametrize("start", [1, 3, 16])
@pytest.mark.parametrize("work", [0.4, 1.0, 1.5, 2.3, 7.9, 30.0])
@pytest.mark.parametrize("step_samplers", [1, 3])
def test_policy_converges_to_a_count_at_which_the_learner_rarely_waits(
    work: float, start: int, step_samplers: int
) -> None:
    pipeline = Pipeline(learn=1.0, work=work)
    found = numbers(pipeline, start, 80, step_samplers=step_samplers)
    rest = found[-1]
    assert set(found[-30:]) == {rest}, found
    assert pipeline.step(rest).learner_wait_share <= 0.1 or rest == 16
    fewer = max(1, rest - step_samplers)
    assert fewer == rest or pipeline.step(fewer).learner_wait_share >= 0.05, "fewer samplers would have been enough"
    rises = sum(b > a for a, b in zip(found, found[1:], strict=False))
    falls = sum(b < a for a, b in zip(found, found[1:], strict=False))
    assert not (rises and falls), f"the count changed direction: {found}"


def test_policy_ignores_steps_with_missing_samplers() -> None:
    scaling = Autoscaler(section())
    for _ in range(10):
        assert scaling.observe(StepWait(0.9, 0.0), num_wanted=4, num_ready=3) == 4
    assert scaling.observe(StepWait(0.9, 0.0), num_wanted=4, num_ready=4) == 4
    assert scaling.observe(StepWait(0.9, 0.0), num_wanted=4, num_ready=4) == 5


def rollout(**changes: object) -> RolloutSection:
    return RolloutSection.model_validate({"num_samplers": 4, "min_samplers": 2} | changes)


NARROW = rollout(autoscale={"min_samplers": 3, "max_samplers": 8})


@pytest.mark.parametrize(
    ("section", "num_samplers", "said"),
    [
        (rollout(), 1, "Cannot scale to 1 sampler: the minimum is 2 (rollout.min_samplers). Ask for 2 or more"),
        (rollout(), 2, None),
        (rollout(), 1000, None),
        (NARROW, 2, "the minimum is 3"),
        (NARROW, 3, None),
        (NARROW, 8, None),
        (NARROW, 9, "the maximum is 8"),
    ],
)
def test_count_out_of_range_is_refused_with_the_limit(section, num_samplers: int, said: str | None) -> None:
    found = refusal(section, num_samplers)
    assert found is None if said is None else said in (found or "")
    assert "cluster.colocate" in (refusal(section, num_samplers, is_colocated=True) or "")


def test_control_actor_delivers_the_latest_request_once_and_stores_the_status() -> None:
    control = Control(rollout())
    assert control.status() == {} and control.exchange({"num_wanted": 4}) is None
    assert control.scale(6) == (True, "6 samplers requested (previously 4)")
    assert control.scale(5)[0] and not control.scale(1)[0]
    assert [control.exchange({"num_wanted": 5}) for _ in range(2)] == [5, None]
    assert control.status()["num_wanted"] == 5 and control.status()["age_seconds"] >= 0


@pytest.mark.parametrize(("work", "most"), [(1.5, 0), (2.6, 0), (9.4, 2), (5.5, 6)])
def test_noise_does_not_make_the_policy_oscillate(work: float, most: int) -> None:
    """Five samplers for work 5.5 make the learner wait 9% of a step, near the target. Rare changes are fine there."""
    found = numbers(Pipeline(learn=1.0, work=work, noise=0.05), 1, 300, interval_steps=4)
    assert sum(a != b for a, b in zip(found[60:], found[61:], strict=False)) <= most, found
    assert max(found[60:]) - min(found[60:]) <= 1
