"""Simulates the steps of a training run completion by completion, in virtual time.

The engines follow `DecodeCost`, as the fake engine does. The simulation uses none of the approximations of
`RolloutModel`, so it can check the planner and the autoscaler. It leaves out the driver's own work.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from dataclasses import dataclass, replace
from itertools import count, cycle
from statistics import fmean

import numpy as np

from quorum.configs.schema import RolloutSection
from quorum.orchestration.cluster.autoscaler import Autoscaler
from quorum.orchestration.cluster.forecast import Forecaster, StepLoad, rollout_model
from quorum.rollout.cost import DecodeCost, Floats, RequestTiming


@dataclass(slots=True)
class _Request:
    step: int
    lengths: list[int]
    num_left: int
    began: float
    tokens_before: float


class _Engine:
    """An engine with continuous batching and its own clock."""

    def __init__(self, cost: DecodeCost, now: float) -> None:
        self._cost, self.now = cost, now
        self._passes = self._tokens = self._prefill = 0.0
        # A heap of (the pass in which a completion ends, a unique number, the completion's request).
        self._running: list[tuple[float, int, _Request]] = []
        self._waiting: deque[tuple[int, _Request]] = deque()
        self._numbers = count()
        self.load = 0
        """The number of completions in unfinished requests."""
        self.unfinished: dict[int, int] = {}
        """The number of unfinished requests, by step."""

    def add(self, step: int, lengths: list[int]) -> None:
        request = _Request(step, lengths, len(lengths), self.now, self._tokens)
        self._waiting.extend((length, request) for length in lengths)
        self._prefill += self._cost.prefill_seconds
        self.load += len(lengths)
        self.unfinished[step] = self.unfinished.get(step, 0) + 1

    def run(self, slowdown: float, *, step: int | None = None, until: float = math.inf) -> list[RequestTiming]:
        """Generate until the requests of `step` have finished or until a time, and return the finished requests."""
        timings, running = [], self._running
        self.now, self._prefill = self.now + self._prefill, 0.0
        while self.load and self.now < until and (step is None or self.unfinished.get(step)):
            while self._waiting and len(running) < self._cost.max_running:
                length, request = self._waiting.popleft()
                heapq.heappush(running, (self._passes + length, next(self._numbers), request))
            seconds, needed = slowdown * self._cost.seconds(1, len(running)), running[0][0] - self._passes
            passes = min(needed, (until - self.now) / seconds)
            self._passes += passes
            self._tokens += passes * len(running)
            self.now += passes * seconds
            if passes < needed:
                break
            request = heapq.heappop(running)[2]
            request.num_left -= 1
            if not request.num_left:
                self.load -= len(request.lengths)
                self.unfinished[request.step] -= 1
                tokens = self._tokens - request.tokens_before
                timings.append(RequestTiming(max(request.lengths), tokens, self.now - request.began))
        return timings


@dataclass(frozen=True, slots=True, eq=False)
class Scenario:
    """The settings, speeds and completion lengths of a simulated run."""

    section: RolloutSection
    cost: DecodeCost
    lengths: Floats
    """[steps, prompts, k] The completion lengths, which repeat in a longer run."""
    learn_seconds: float
    sync_seconds: float = 0.0
    prompt_tokens: float = 1.0
    noise: float = 0.0
    """The relative standard deviation of each update's time, and of each engine's speed in each step."""
    seed: int = 0

    def step_seconds(self, num_samplers: int) -> float:
        """Return the mean step time with a fixed number of samplers, after the pipeline has filled."""
        run, slots = VirtualRun(self), self.section.max_off_policy_steps + 1
        num_steps = slots * math.ceil(len(self.lengths) / slots)
        return fmean([run.step(num_samplers).seconds for _ in range(slots + num_steps)][slots:])

    def autoscale(self, start: int, num_steps: int) -> list[int]:
        """Run the real autoscaler from `start` samplers, and return its choice after each step."""
        assert self.section.autoscale is not None
        run, forecaster, counts = VirtualRun(self), Forecaster(self.section), [start]
        policy = Autoscaler(self.section.autoscale, forecaster)
        for _ in range(num_steps):
            load = run.step(counts[-1])
            forecaster.record(load, counts[-1])
            counts.append(policy.observe(load, num_wanted=counts[-1], num_ready=counts[-1]))
        return counts[1:]


class VirtualRun:
    """A simulated run. A new sampler is ready at once, and a removed one finishes its requests."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario, self._rng = scenario, np.random.default_rng(scenario.seed)
        self._batches = cycle(np.maximum(1, scenario.lengths.round()).astype(int).tolist())
        self._model = rollout_model(scenario.section, scenario.cost, scenario.lengths, scenario.prompt_tokens)
        self._started: deque[list[list[int]]] = deque()
        self._engines: list[_Engine] = []
        self._step, self._now = 0, 0.0

    def step(self, num_samplers: int) -> StepLoad:
        """Take one step, and return what the driver would measure."""
        scenario, engines, began = self._scenario, self._engines, self._now
        engines += [_Engine(self._model.cost, began) for _ in range(num_samplers - len(engines))]
        while len(self._started) <= scenario.section.max_off_policy_steps:
            self._dispatch(next(self._batches), engines[:num_samplers])
        learner, *slowdowns = self._rng.spawn(1)[0].lognormal(0.0, scenario.noise, 1 + len(engines)).tolist()
        timings, ready = [], began
        for engine, slowdown in zip(engines, slowdowns, strict=True):
            if engine.unfinished.get(self._step):
                timings += engine.run(slowdown, step=self._step)
                ready = max(ready, engine.now)
        learned = ready + learner * scenario.learn_seconds
        for engine, slowdown in zip(engines, slowdowns, strict=True):
            timings += engine.run(slowdown, until=learned)
            engine.now = max(engine.now, learned) + scenario.sync_seconds
        self._step, self._now = self._step + 1, learned + scenario.sync_seconds
        return StepLoad(
            lengths=self._started.popleft(),
            timings=timings,
            seconds=self._now - began,
            wait_seconds=ready - began,
            sync_seconds=scenario.sync_seconds,
        )

    def _dispatch(self, groups: list[list[int]], engines: list[_Engine]) -> None:
        """Give each group, or each of its parts, to the least loaded engine."""
        step, num_idle = self._step + len(self._started), sum(not engine.load for engine in engines)
        self._started.append(groups)
        model = replace(self._model, lengths=np.array([groups], dtype=float))
        parts = model.num_parts(num_idle if model.split_groups == "tail" else len(engines))
        free = sorted((engine.load, index) for index, engine in enumerate(engines))
        for group in groups:
            for part in range(parts):
                index = free[0][1]
                engines[index].add(step, group[part::parts])
                heapq.heapreplace(free, (engines[index].load, index))
