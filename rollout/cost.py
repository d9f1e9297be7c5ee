"""The cost model of generation, which the planner, the autoscaler, the fake engine and the benchmarks share.

An engine generates in decode passes. Each pass adds one token to every running completion, and costs a fixed time plus
a time per completion. More samplers divide the second part among them. They cannot shorten the first part, because the
longest completion needs one pass for each of its tokens.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]

LENGTH_SIGMA = 0.7
"""The assumed standard deviation of the logarithm of a completion's length."""
PROMPT_VARIANCE_SHARE = 0.4
"""The fraction of the variance of that logarithm that lies between prompts, in the simulated samplers' workloads."""
MEASURED_PROMPT_VARIANCE_SHARE = 0.75
"""The same fraction in the planner. Published groups of Qwen3 have 67 to 81%."""
SAMPLE_STEPS, SAMPLE_COMPLETIONS = 32, 16_384
"""An estimate averages over at most this many steps, and over fewer if they already have this many completions."""
SPREAD_PARTS_PER_SAMPLER = 16
"""With `split_groups: spread`, groups are split until each sampler gets about this many parts.

Some prompts have much longer completions than others, so a sampler needs a mix of prompts. More parts would improve
the mix little, and each part costs the driver a call.
"""
LONG_PART_TOKENS = 16_384
"""The tokens per part at which `split_groups: spread` also divides a group of long completions.

A completion's cost grows with the square of its length, so a mix of whole long groups loads the samplers unevenly. A
part of this size takes a sampler seconds, and the host about a millisecond.
"""
MAX_PREFILL_SHARE = 0.25
"""With `split_groups: spread`, the most prompt tokens that a part may repeat per token that it generates."""
_OVERLAP_ITERATIONS = 10


@dataclass(frozen=True, slots=True)
class DecodeCost:
    """The speed of one engine."""

    pass_seconds: float
    """The fixed time of a decode pass, which is mostly spent on reading the weights."""
    token_seconds: float
    """The time that each running completion adds to a pass."""
    prefill_seconds: float = 0.0
    """The time to process one prompt."""
    max_running: float = math.inf
    """The most completions that run at a time. Further completions wait."""

    def seconds(self, passes: float, tokens: float) -> float:
        """Return the time of `passes` decode passes that generate `tokens` tokens in total."""
        return self.pass_seconds * passes + self.token_seconds * tokens


class RequestTiming(NamedTuple):
    """What an engine did between the arrival of one request and the end of its last completion."""

    passes: int
    """The length of the request's longest completion."""
    tokens: float
    """The tokens that the engine generated for all of its requests."""
    seconds: float


def spread_parts(num_groups: int, num_samplers: int, group_tokens: float, prompt_tokens: float) -> int:
    """Return into how many parts `split_groups: spread` splits a group that has enough completions.

    `group_tokens` is the expected number of tokens in all of the group's completions.
    """
    affordable = int(MAX_PREFILL_SHARE * group_tokens / prompt_tokens)
    for_length = int(group_tokens / LONG_PART_TOKENS)
    wanted = max(math.ceil(SPREAD_PARTS_PER_SAMPLER * num_samplers / num_groups), for_length)
    for_mix = min(wanted, affordable)
    return min(max(for_mix, math.ceil(num_samplers / num_groups)), num_samplers)


def log_length_noise(
    of_prompt: Floats | float, of_completion: Floats | float, prompt_share: float = PROMPT_VARIANCE_SHARE
) -> Floats | float:
    """Combine the standard normal values of a prompt and of its completion into one standard normal value."""
    return math.sqrt(prompt_share) * of_prompt + math.sqrt(1 - prompt_share) * of_completion


def sample_steps(completions_per_step: int) -> int:
    """Return the number of steps over which to average an estimate."""
    return min(SAMPLE_STEPS, math.ceil(SAMPLE_COMPLETIONS / completions_per_step))


@lru_cache(maxsize=4)
def sample_lengths(
    size: tuple[int, int, int],
    mean: float,
    limit: float,
    sigma: float = LENGTH_SIGMA,
    seed: int = 0,
    prompt_share: float = PROMPT_VARIANCE_SHARE,
) -> Floats:
    """Return read-only log-normal lengths [steps, prompts, k] whose mean is `mean` after truncation at `limit`."""
    rng = np.random.default_rng(seed)
    noise = log_length_noise(rng.normal(size=(*size[:2], 1)), rng.normal(size=size), prompt_share)
    unscaled = np.exp(sigma * noise)
    ordered, limit = np.sort(unscaled, axis=None), max(limit, mean)
    # Each possible number of truncated completions gives a lower bound on the scale, and the true number attains it.
    scale = np.max((mean * ordered.size - limit * np.arange(ordered.size)[::-1]) / np.cumsum(ordered))
    lengths: Floats = np.minimum(scale * unscaled, limit)
    lengths.flags.writeable = False
    return lengths


@dataclass(frozen=True, slots=True, eq=False)
class RolloutModel:
    """Predicts the time of rollouts and of training steps for any number of samplers."""

    cost: DecodeCost
    lengths: Floats
    """[steps, prompts, k] The completion lengths of some typical steps. A length of 0 marks a missing completion."""
    split_groups: str = "never"
    """The value of `rollout.dispatch.split_groups`."""
    staleness: int = 0
    """The value of `rollout.max_off_policy_steps`."""
    prompt_tokens: float = 1.0

    @property
    def longest_tokens(self) -> float:
        """The mean length of a step's longest completion."""
        return float(self.lengths.max(axis=(1, 2)).mean())

    @property
    def tail_seconds(self) -> float:
        """The time that a step's longest completion needs on an otherwise idle sampler."""
        return self.cost.seconds(self.longest_tokens, self.longest_tokens)

    @property
    def max_busy_samplers(self) -> int:
        """The most samplers that can have work at the same time."""
        _, prompts, k = self.lengths.shape
        return int((self.staleness + 1) * prompts * (1 if self.split_groups == "never" else k))

    def rollout_seconds(self, num_samplers: int) -> Floats:
        """Return the time [steps] that idle samplers need for each step's completions."""
        cost, (lengths, num_prompts) = self.cost, self._deal(num_samplers)
        longest, tokens = lengths.max(axis=1), lengths.sum(axis=1)
        counts = np.maximum(1, np.count_nonzero(lengths, axis=1))
        # A queue keeps the batch full, but a long completion that starts late then runs on after the others.
        overhang = (longest - tokens / counts) * np.maximum(0.0, 1 - cost.max_running / counts)
        passes = np.maximum(longest, tokens / cost.max_running + overhang)
        seconds: Floats = (cost.pass_seconds * passes + cost.token_seconds * tokens).max(axis=1)
        return seconds + cost.prefill_seconds * num_prompts

    def step_seconds(self, num_samplers: int, learn_seconds: float | Sequence[float]) -> float:
        """Return the mean time of a step without its weight sync, given the time of an update or of each step's update.

        A step's rollout starts when the update `staleness` + 1 steps earlier has ended.
        """
        rollouts, slots = self.rollout_seconds(num_samplers), self.staleness + 1
        learn = float(np.mean(learn_seconds))
        if slots == 1:
            return float(rollouts.mean()) + learn
        cost, busy = self.cost, min(num_samplers, self.max_busy_samplers)
        tokens = float(self.lengths.sum()) / len(rollouts) / busy
        prefills = int(self.lengths.shape[1]) * self.num_parts(num_samplers) / busy
        work = cost.token_seconds * tokens + cost.prefill_seconds * prefills
        shared = min(1.0, (1 - busy / self.max_busy_samplers) / (1 - 1 / slots))  # Spare samplers keep steps apart.
        rollouts = rollouts + _overlap_delay(float(rollouts.mean()), shared * work, learn, slots)
        ends, count = [0.0] * slots, slots * len(rollouts)
        for rollout, update in zip(np.resize(rollouts, 2 * count), np.resize(learn_seconds, 2 * count), strict=True):
            ends.append(max(ends[-1], ends[-slots] + rollout) + update)
        return max(float(ends[-1] - ends[-1 - count]) / count, work + cost.pass_seconds * tokens / cost.max_running)

    def num_parts(self, num_samplers: int) -> int:
        """Return the number of samplers that share one prompt's completions, if all samplers are idle."""
        _, prompts, k = map(int, self.lengths.shape)
        if self.split_groups == "spread":
            return min(k, spread_parts(prompts, num_samplers, k * float(self.lengths.mean()), self.prompt_tokens))
        return min(k, max(1, num_samplers // prompts)) if self.split_groups == "tail" else 1

    def _deal(self, num_samplers: int) -> tuple[Floats, int]:
        """Return the lengths [steps, completions, samplers] that each sampler gets, and the most prompts on one."""
        (steps, prompts, k), parts = self.lengths.shape, self.num_parts(num_samplers)
        if self.split_groups == "spread" and parts > 1:
            items = self.lengths.reshape(steps, -1, 1)
        else:
            items = _fold(self.lengths.reshape(-1, k, 1), parts).swapaxes(1, 2).reshape(steps, prompts * parts, -1)
        return _fold(items, min(num_samplers, prompts * parts)), math.ceil(prompts * parts / num_samplers)


def _fold(items: Floats, hands: int) -> Floats:
    """Deal the items [rows, items, values] of each row in turn, and return them as [rows, values of a hand, hands]."""
    rows, count, size = items.shape
    padded = np.concatenate([items, np.zeros((rows, -count % hands, size))], axis=1)
    return padded.reshape(rows, -1, hands, size).swapaxes(2, 3).reshape(rows, -1, hands)


def _overlap_delay(rollout: float, work: float, learn: float, slots: int) -> float:
    """Return the seconds by which the completions of other steps delay a rollout in asynchronous training.

    Each later step that starts during a rollout delays it by up to `work`, which is one sampler's time for its share of
    a step's tokens. Most of these tokens come early, so a partial overlap counts more than in proportion.
    """
    delay = 0.0
    for _ in range(_OVERLAP_ITERATIONS):
        step = max(learn, (rollout + delay + learn) / slots)
        whole, part = divmod(max(0.0, (rollout + delay) / step - 1), 1)
        delay = work * (whole + 1 - (1 - part) ** 2)
    return delay
