"""Estimates the time that a run still needs for its steps, evaluations, checkpoints and export."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

from quorum.configs.schema import RunConfig
from quorum.utils.progress import Task, open_tasks
from quorum.utils.terminal import counted

from ..records.jsonl import supersession

RECENT_STEPS = 20
"""The number of steps that are averaged. Older steps are ignored, because completion lengths change in training."""
RECENT_PAUSES = 3
"""The number of evaluations, and of checkpoints, that are averaged."""
LENGTH_STEPS = 3
"""The number of steps that give the current completion length."""
MIN_BOUND_SHARE = 0.25
"""A phase's upper bound on its time counts once this fraction is done. Before that, it can be far too high."""
USUAL_RATIO = 1.3
"""Generation times that differ by more than this factor are attributed to warm-up or to other hardware."""


class _Step(NamedTuple):
    learn_seconds: float
    other_seconds: float
    computed_tokens: float
    is_warm_up: bool
    completion_tokens: float


class _Evaluation(NamedTuple):
    seconds: float
    completion_tokens: float
    """The mean length of the training completions at that time."""


class TrainingTask(Task):
    """Counts a run's steps, and estimates its time left from the `time/` metrics."""

    def __init__(self, config: RunConfig) -> None:
        super().__init__(config.run.num_steps, "steps")
        self._config = config
        self.ends_by = math.inf
        """The monotonic time of the run's time limit."""
        self._steps: deque[_Step] = deque(maxlen=RECENT_STEPS)
        self._evaluations: deque[_Evaluation] = deque(maxlen=RECENT_PAUSES)
        self._saves: deque[float] = deque(maxlen=RECENT_PAUSES)
        self._steps_in_attempt = 0
        self._num_evaluation_prompts = 0
        self._expected_step = self._expected_evaluation = 0.0
        # The monotonic time at which the next step should end, and the seconds needed after that. Other threads read
        # the pair, so it is replaced as a whole.
        self._forecast: tuple[float, float] | None = None

    def restore(self, rows: Iterable[Mapping[str, Any]]) -> None:
        """Take the durations of a resumed run's earlier attempts from its stored metrics."""
        attempt = None
        for row in rows:
            if supersession(row) != attempt:
                attempt, self._steps_in_attempt = supersession(row), 0
            self._measure({name: value for name, value in row.items() if isinstance(value, int | float)})

    def begin_attempt(self, steps_done: int, num_evaluation_prompts: int = 0) -> None:
        """Continue from the checkpoint after `steps_done` steps. The next step counts as warm-up."""
        self._steps_in_attempt = 0
        self._num_evaluation_prompts = num_evaluation_prompts
        self._advance(steps_done)

    def expect(self, step_seconds: float, evaluation_seconds: float) -> None:
        """Assume these durations until a step has been timed."""
        self._expected_step, self._expected_evaluation = step_seconds, evaluation_seconds
        self._advance(self.done)

    def finish_step(self, steps_done: int, values: Mapping[str, float]) -> None:
        """Update the estimate with a step's metrics, which also time any evaluation and checkpoint before the step."""
        self._measure(values)
        self._advance(steps_done)

    def seconds_left(self) -> float | None:
        if self._forecast is None:
            return None
        next_step_ends, later_seconds = self._forecast
        left = max(0.0, next_step_ends - time.monotonic()) + later_seconds
        tasks = open_tasks()
        phases = tasks[tasks.index(self) + 1 :] if self in tasks else []
        phases = [phase for phase in phases if not phase.is_upper_bound or phase.share >= MIN_BOUND_SHARE]
        left = max([left, *(phase.seconds_left() or 0.0 for phase in phases)])
        return min(left, max(0.0, self.ends_by - time.monotonic()))

    def share_of_limits(self) -> float:
        """Return the used fraction of the run's steps or of its time limit, whichever is larger."""
        hours = self._config.run.max_hours
        share_of_time = 0.0 if hours is None else 1 - (self.ends_by - time.monotonic()) / (3600 * hours)
        return min(1.0, max(self.share, share_of_time))

    def _describe_count(self) -> str:
        return counted(self.done, "step") if self._config.run.is_open_ended else super()._describe_count()

    def _measure(self, values: Mapping[str, float]) -> None:
        if "time/step_seconds" not in values:
            return
        if self._steps_in_attempt and values.get("rollout/num_recovered"):
            return  # The step reused saved completions, so it would look like faster hardware.
        self._steps_in_attempt += 1
        is_first = self._steps_in_attempt == 1
        learn = values.get("time/learn_seconds", 0.0)
        tokens = values.get("learn/num_tokens", 0.0) * (1 - values.get("learn/skipped_token_share", 0.0))
        length = values.get("rollout/completion_tokens_mean") or 1.0
        self._steps.append(_Step(learn, values["time/step_seconds"] - learn, tokens, is_first, length))
        if self._steps_in_attempt == 2:
            self._forget_other_hardware()
        # Before an attempt's first step, a run may reuse work that it stored earlier or that another run shares.
        may_be_reused = is_first and (self._evaluations or self._config.run.baseline_dir)
        if "time/evaluation_seconds" in values and not may_be_reused:
            self._evaluations.append(_Evaluation(values["time/evaluation_seconds"], self._completion_tokens()))
        if "time/save_seconds" in values and not (is_first and self._saves):
            self._saves.append(values["time/save_seconds"])

    def _forget_other_hardware(self) -> None:
        """Drop the steps of earlier attempts if this attempt runs at a clearly different speed."""
        *earlier, first, second = self._steps
        if earlier and _near(second.other_seconds, earlier) != second.other_seconds:
            self._steps = deque([first, second], maxlen=RECENT_STEPS)

    def _advance(self, steps_done: int) -> None:
        self.update(steps_done)
        if self._steps or self._expected_step:
            later = self._seconds_after(steps_done + 1)
            self._forecast = time.monotonic() + self._seconds_after(steps_done) - later, later

    def _seconds_after(self, steps_done: int) -> float:
        """Return the time from the moment at which `steps_done` steps are complete to the end of the run."""
        if steps_done > self.total:
            return 0.0

        def count(num_scheduled: Callable[[int], int]) -> int:
            return num_scheduled(self.total - 1) - num_scheduled(steps_done - 1) + 1  # One more follows the last step.

        config = self._config
        interval = config.checkpoint.every_steps
        num_evaluations = 0 if config.run.mode == "rollout_only" else count(config.evaluation.num_scheduled)
        if num_evaluations and not steps_done:  # The base model is evaluated too.
            num_evaluations += 1
        num_saves = count(lambda steps: steps // interval if interval else 0)
        num_saves = max(num_saves, num_evaluations if config.checkpoint.keep_best else 0)
        return (
            (self.total - steps_done) * (_mean_step_seconds(self._steps) if self._steps else self._expected_step)
            + num_evaluations * self._evaluation_seconds()
            + (num_saves + 1) * fmean(self._saves or [0.0])  # The export counts as one checkpoint.
        )

    def _completion_tokens(self) -> float:
        return fmean(step.completion_tokens for step in list(self._steps)[-LENGTH_STEPS:])

    def _evaluation_seconds(self) -> float:
        """Estimate the duration of an evaluation at the current completion length.

        If no evaluation was timed, assume the steps' time per completion.
        """
        if self._evaluations:
            return self._completion_tokens() * fmean(one.seconds / one.completion_tokens for one in self._evaluations)
        if not self._steps:
            return self._expected_evaluation
        rollout = self._config.rollout
        per_evaluation = self._num_evaluation_prompts * self._config.evaluation.completions_per_prompt
        per_step = rollout.prompts_per_step * rollout.completions_per_prompt
        return fmean(step.other_seconds for step in self._steps) * per_evaluation / per_step


def _mean_step_seconds(steps: Sequence[_Step]) -> float:
    """Return the mean duration of `steps` without warm-up.

    Updates skip varying numbers of groups, so a warm-up step still tells how much work a step has. Its tokens are
    counted at the speed of the other steps.
    """
    warm = [step for step in steps if not step.is_warm_up] or steps
    seconds, tokens = sum(step.learn_seconds for step in warm), sum(step.computed_tokens for step in warm)

    def duration(step: _Step) -> float:
        if not step.is_warm_up:
            return step.learn_seconds + step.other_seconds
        learn = min(step.learn_seconds, step.computed_tokens * seconds / tokens) if tokens else step.learn_seconds
        return learn + _near(step.other_seconds, warm)

    return fmean(map(duration, steps))


def _near(seconds: float, steps: Sequence[_Step]) -> float:
    """Clip `seconds` to the usual range of the time that `steps` spent outside the update."""
    mean = fmean(step.other_seconds for step in steps)
    return min(max(seconds, mean / USUAL_RATIO), mean * USUAL_RATIO)
