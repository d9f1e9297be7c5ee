"""Scaling requests, the control actor and the autoscaling policy."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import replace
from itertools import pairwise, product
from types import SimpleNamespace
from typing import Any

import pytest

from quorum.bench.components.scale_layouts import settle
from quorum.bench.virtual_run import Scenario, VirtualRun
from quorum.configs.rollout_sections import AutoscaleSection
from quorum.configs.schema import RolloutSection
from quorum.errors import ResourceError
from quorum.orchestration.cluster.autoscaler import Autoscaler
from quorum.orchestration.cluster.forecast import Forecaster, StepLoad
from quorum.orchestration.cluster.scaling import Control, Scaling, refusal
from quorum.rollout.cost import DecodeCost, sample_lengths
from tests.support.captured_log import CapturedLog
from tests.support.kinds import others

TAIL_BOUND, BATCH_BOUND = DecodeCost(1e-2, 1e-6), DecodeCost(0.0, 1e-3)


def scenario(cost: DecodeCost, sigma: float = 0.7, seed: int = 0, **settings: object) -> Scenario:
    """Describe a run of 8 x 16 completions of 900 tokens on average, whose update takes 4 s."""
    settings = {"prompts_per_step": 8, "dispatch": {"split_groups": "spread"}} | settings
    lengths = sample_lengths((32, 8, 16), 900, 4096, sigma, seed)
    return Scenario(RolloutSection.model_validate(settings), cost, lengths, 4.0, 0.3, seed=seed)


def step_load(cost: DecodeCost, num_samplers: int) -> StepLoad:
    return VirtualRun(scenario(cost)).step(num_samplers)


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
        plan=SimpleNamespace(demands=lambda count: [{}] * count, device="cuda"),
    )
    settings = scenario(TAIL_BOUND, autoscale=autoscale).section
    return Scaling(actors, pool, control, settings), pool, control, said  # type: ignore[arg-type]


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


def test_policy_adds_a_sampler_that_shortens_the_step() -> None:
    section = AutoscaleSection(min_samplers=1, max_samplers=4, interval_steps=2)
    scaling, pool, _, said = make(2, section)
    scaling.after_step(1, step_load(BATCH_BOUND, 2))
    assert pool.supervisor.num_wanted == 2
    scaling.after_step(2, step_load(BATCH_BOUND, 2))
    assert pool.supervisor.num_wanted == 3
    assert len(said) == 1 and said[0].startswith("Scaling from 2 to 3 samplers (a step is predicted to take ")


@pytest.mark.parametrize(
    ("cost", "requested", "is_futile"),
    [
        (TAIL_BOUND, 4, True),
        (TAIL_BOUND, 1, False),
        (DecodeCost(1e-2, 3e-4), 4, False),
        (DecodeCost(1e-2, 3e-4), 64, True),
    ],
)
def test_request_for_useless_samplers_names_the_settings_that_help(cost, requested: int, is_futile: bool) -> None:
    scaling, _, played, _ = make(2)
    scaling.after_step(1, step_load(cost, 2))
    scaling.poll()
    control = Control(RolloutSection())
    control.exchange(played.posted[-1])
    is_accepted, text = control.scale(requested)
    assert is_accepted and ("cannot help" in text) == ("rollout.tensor_parallel_size" in text) == is_futile


def test_sampler_count_is_constant_without_a_policy() -> None:
    scaling, pool, _, said = make(2)
    for step in range(5):
        scaling.after_step(step, step_load(BATCH_BOUND, 2))
    assert pool.supervisor.num_wanted == 2 and said == []


def test_policy_removes_unplaceable_samplers_and_stops_growing() -> None:
    section = AutoscaleSection(min_samplers=1, max_samplers=4, interval_steps=1, target_wait_ratio=0.1)
    scaling, pool, _, said = make(2, section)
    waits = step_load(BATCH_BOUND, 2)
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
    ("cost", "num_samplers", "steps", "changes", "wanted"),
    [
        (BATCH_BOUND, 4, 2, {}, 5),
        (TAIL_BOUND, 4, 2, {}, 3),  # the learner waits for most of the step, but only for the longest completion
        (BATCH_BOUND, 4, 1, {}, 4),  # too few steps to tell
        (BATCH_BOUND, 16, 2, {}, 16),
        (TAIL_BOUND, 1, 2, {}, 1),
        (BATCH_BOUND, 13, 2, {"step_samplers": 4}, 16),
        (TAIL_BOUND, 3, 2, {"step_samplers": 4, "min_samplers": 2}, 2),
        (BATCH_BOUND, 20, 1, {}, 16),  # a count outside the limits is corrected immediately
        (TAIL_BOUND, 1, 1, {"min_samplers": 3}, 3),
    ],
)
def test_policy_follows_the_bottleneck_within_its_limits(
    cost: DecodeCost, num_samplers: int, steps: int, changes: dict[str, int], wanted: int
) -> None:
    sigma = 0.7 if cost is TAIL_BOUND else 0.0
    assert scenario(cost, sigma, autoscale=section(**changes)).autoscale(num_samplers, steps)[-1] == wanted


CASES = [(seed, *case) for seed, case in enumerate(product((0.7, 1.1, 0.3, 0.0), (0, 1, 3), ("spread", "never")))]


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "sigma", "staleness", "split"), CASES)
def test_policy_settles_near_the_best_step_on_few_samplers(seed: int, sigma: float, staleness: int, split: str) -> None:
    settings = {"autoscale": section(), "max_off_policy_steps": staleness, "dispatch": {"split_groups": split}}
    run = replace(scenario(DecodeCost(7.5e-3, 6e-5, 0.015), sigma, seed, **settings), noise=0.05)
    for settled in settle(run, num_steps=100):
        assert settled.step_over_best <= 1.05 and settled.samplers <= 1.5 * settled.fewest, settled


@pytest.mark.parametrize("start", [1, 16])
@pytest.mark.parametrize(("cost", "wanted"), [(TAIL_BOUND, 1), (BATCH_BOUND, 16)])
def test_policy_tries_other_counts_if_all_lengths_are_equal(cost: DecodeCost, wanted: int, start: int) -> None:
    run = scenario(cost, 0.0, autoscale=section(interval_steps=1, step_samplers=3))
    assert run.autoscale(start, 16)[-4:] == [wanted] * 4


def test_policy_ignores_steps_with_missing_samplers() -> None:
    load, forecaster = step_load(BATCH_BOUND, 4), Forecaster(scenario(BATCH_BOUND).section)
    forecaster.record(load, 4)
    policy = Autoscaler(section(), forecaster)
    assert [policy.observe(load, num_wanted=4, num_ready=ready) for ready in (3, 3, 3, 4, 4)] == [4, 4, 4, 4, 5]


def test_steps_without_generation_change_nothing() -> None:
    scaling, pool, _, _ = make(2, section(interval_steps=1))
    recovered = replace(step_load(BATCH_BOUND, 2), timings=[])
    for load in (replace(recovered, lengths=[]), recovered, recovered):
        scaling.after_step(1, load)
    assert pool.supervisor.num_wanted == 2 and scaling.cost is None


@pytest.mark.parametrize("staleness", [0, 2])
def test_cost_is_recovered_despite_a_slow_first_step(staleness: int) -> None:
    described = scenario(DecodeCost(1e-2, 2e-4), max_off_policy_steps=staleness)
    run, forecaster = VirtualRun(replace(described, sync_seconds=0.0)), Forecaster(described.section)
    forecaster.record(step_load(DecodeCost(1.0, 1.0), 4), 4)
    for _ in range(6):
        forecaster.record(run.step(4), 4)
    cost = forecaster.fit(4)
    assert cost is not None and (cost.pass_seconds, cost.token_seconds) == pytest.approx((1e-2, 2e-4))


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
    settings = f"cluster.colocate=false rollout.num_samplers={num_samplers}"
    assert settings in (refusal(section, num_samplers, is_colocated=True) or "")


def test_control_actor_delivers_the_latest_request_once_and_stores_the_status() -> None:
    control = Control(rollout())
    assert control.status() == {} and control.exchange({"num_wanted": 4}) is None
    assert control.scale(6) == (True, "6 samplers requested (previously 4)")
    assert control.scale(5)[0] and not control.scale(1)[0]
    assert [control.exchange({"num_wanted": 5}) for _ in range(2)] == [5, None]
    assert control.status()["num_wanted"] == 5 and control.status()["age_seconds"] >= 0


@pytest.mark.parametrize(("work", "most"), [(1.5, 0), *others((2.6, 0), (9.4, 2), (5.5, 6))])
def test_noise_does_not_make_the_policy_oscillate(work: float, most: int) -> None:
    """One sampler needs `work` times as long for a step's completions as the learner does."""
    cost = DecodeCost(0.0, 4.0 * work / (8 * 16 * 900))
    run = scenario(cost, 0.0, autoscale=section(interval_steps=4), max_off_policy_steps=1)
    found = replace(run, noise=0.03).autoscale(1, 200)[60:]
    assert sum(a != b for a, b in pairwise(found)) <= most, found
    assert max(found) - min(found) <= 1
