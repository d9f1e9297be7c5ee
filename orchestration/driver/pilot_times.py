"""Scales the pilot's duration to a step and to an evaluation, by counts of tokens.

The results are rough, and serve only until a step has been timed. Work is counted in generated tokens per sampler.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

from quorum.configs.schema import RunConfig

from ..cluster.resources import ResourcePlan
from ..setup.choosers.evaluation_schedule import DECODE_COST, TRAINING_COST
from ..setup.evaluation_passes import evaluation_passes, needs_greedy_pass

PASS_COST = {"cpu": 8, "cuda": 128}
"""The assumed fixed cost of a decoding pass, which reads all weights however few completions are running."""


@dataclass(frozen=True)
class PilotTimes:
    """The pilot's size and duration."""

    config: RunConfig
    plan: ResourcePlan
    prompt_lengths: Sequence[int]
    completion_lengths: Sequence[int]
    seconds: float

    def step_seconds(self) -> float:
        rollout = self.config.rollout
        num_completions = rollout.prompts_per_step * rollout.completions_per_prompt
        generation = self._generation_work(rollout.prompts_per_step, num_completions)
        tokens = rollout.prompts_per_step * fmean(self.prompt_lengths) + num_completions * fmean(
            self.completion_lengths
        )
        # A step's updates divide its tokens among them, so only further epochs add work.
        learning = self.config.learner.epochs_per_step * tokens * TRAINING_COST / DECODE_COST / self.plan.num_ranks
        return self._seconds_for(max(generation, learning) if rollout.max_off_policy_steps else generation + learning)

    def evaluation_seconds(self, num_prompts: int) -> float:
        sizes = [sampling.num_completions for sampling in evaluation_passes(self.config).sampling.values()]
        if needs_greedy_pass(self.config, step=0, num_rollbacks=0):
            sizes.append(1)
        return self._seconds_for(self._generation_work(num_prompts * len(sizes), num_prompts * sum(sizes)))

    def _generation_work(self, num_prompts: int, num_completions: int) -> float:
        reading = num_prompts * fmean(self.prompt_lengths) / DECODE_COST
        decoding = num_completions * fmean(self.completion_lengths)
        return (
            PASS_COST[self.plan.device] * max(self.completion_lengths) + (reading + decoding) / self.plan.num_samplers
        )

    def _seconds_for(self, work: float) -> float:
        return self.seconds * work / self._generation_work(len(self.prompt_lengths), len(self.completion_lengths))
