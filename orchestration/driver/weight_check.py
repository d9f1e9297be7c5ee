"""Checks that the samplers compute with the learner's weights, by scoring one fixed text on both sides.

Checksums cover only the bytes that a sampler receives. An engine may still compute with an older copy of a weight, or
with a wrong shard. Decode passes run other code than scoring, so each sampler also generates a few tokens and compares
them with its own scores. Healthy differences depend on the model and the hardware, so each run measures its own at its
start.

All differences are means of absolute differences between log-probabilities, in nats per token.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from quorum.configs.schema import RunConfig
from quorum.data.prompts.loading import PromptSet
from quorum.errors import FailureKind, LearnerError, WeightSyncError, reason
from quorum.rollout.engines import ENGINES
from quorum.rollout.engines.fake import FakeEngine
from quorum.rollout.handle import SamplerHandle, SamplerState
from quorum.sync.messages import ScoredText
from quorum.sync.wire import REPLY_SECONDS
from quorum.utils.worker_log import LOG_ONLY

from ..cluster.actors import RunActors
from ..records.calibration import Calibration, read_calibration, write_calibration

_LOG = logging.getLogger(__name__)

MIN_INTERVAL_STEPS = 5
"""The steps between two checks, unless `sync.verify_every` is larger."""
GROSS_NATS = 1.0
GROSS_SHARE = 0.1
"""A difference is gross if it exceeds both `GROSS_NATS` and this share of the mean absolute log-probability."""
FIRST_QUANTIZED_NATS = 0.5
"""This replaces `GROSS_NATS` in the first check of quantized samplers.

A difference of 0.5 nats is a probability ratio of 1.65, so the typical importance weight is close to its default cap.
"""
NOISE_FACTOR = 10
"""A difference or a movement counts only if it is this many times the run's first difference."""
MIN_NOISE_NATS = {"float32": 0.001, "float16": 0.005, "bfloat16": 0.01}
"""The least first difference that is assumed. It covers a token that the two sides route to different experts."""
MOVEMENT_SHARE = 0.05
"""A sampler may also miss this share of the learner's movement, because rounding errors grow with the logits."""
MIN_DECODE_NATS = 0.2
"""The least limit for decode passes. They cover few tokens, so one rounding error weighs much."""
MAX_UNANSWERED = 2
"""The checks end if no sampler has returned its scores this many times in a row."""
_HOW_TO_SKIP = "If you are sure that the difference is harmless, set sync.verify_every=0."


@dataclass(frozen=True, slots=True)
class Limits:
    """The differences beyond which a sampler does not have the learner's weights, at one moment of a run."""

    gross: float
    noise: float = 0.0
    """The healthy difference, or 0 in the first check."""
    movement: float = 0.0
    """The difference between the learner's current scores and its first ones."""

    @classmethod
    def of(
        cls, logprobs: Sequence[float], calibration: Calibration | None, dtypes: Sequence[str], *, is_quantized: bool
    ) -> Limits:
        """Return the limits for the learner's current `logprobs`, given the data types of the two sides."""
        least = FIRST_QUANTIZED_NATS if is_quantized and calibration is None else GROSS_NATS
        gross = max(least, GROSS_SHARE * float(np.abs(logprobs).mean()))
        if calibration is None:
            return cls(gross)
        noise = max(calibration.difference, *(MIN_NOISE_NATS[dtype] for dtype in dtypes))
        return cls(gross, noise, mean_difference(logprobs, calibration.logprobs))

    @property
    def stale(self) -> float:
        """The difference beyond which a sampler has not followed the learner."""
        return max(NOISE_FACTOR * self.noise, MOVEMENT_SHARE * self.movement)

    @property
    def has_moved(self) -> bool:
        """Whether the learner has moved far enough to expose a sampler that has not followed."""
        return self.movement > NOISE_FACTOR * self.noise


def mean_difference(ours: Sequence[float], theirs: Sequence[float]) -> float:
    """Return the mean absolute difference of two lists of log-probabilities. It is infinite if one holds a NaN."""
    differences = np.abs(np.subtract(ours, theirs))
    return float(np.where(np.isnan(differences), np.inf, differences).mean())


class SamplerScores(NamedTuple):
    """A sampler's part of one check."""

    logprobs: Sequence[float]
    decode_difference: float
    """The difference between the sampler's decode passes and its own scores."""


def find_decode_fault(sampler_id: str, decode_difference: float, noise: float) -> WeightSyncError | None:
    """Return the error for a sampler whose decode passes differ by much more than its healthy `noise`, or None."""
    limit = max(MIN_DECODE_NATS, NOISE_FACTOR * noise)
    if decode_difference <= limit:
        return None
    return WeightSyncError(
        f"Sampler {sampler_id} generates with other probabilities than it scores. The two differ by "
        f"{decode_difference:.3g} nats per token, and the limit is {limit:.3g}. Its CUDA graphs or its multi-step "
        f"decoding may be at fault. Try run.safe_mode=[engine]. {_HOW_TO_SKIP}"
    ).of_kind(FailureKind.DEVICE)


def find_fault(
    sampler_id: str, difference: float, limits: Limits, quantizing_options: Sequence[str], *, is_first_sync: bool
) -> WeightSyncError | None:
    """Return the error for a sampler whose scores differ from the learner's by `difference`, or None if it is fine."""
    is_gross = difference > limits.gross
    is_stale = limits.has_moved and difference > limits.stale
    measured = f"Its log-probabilities of a fixed text differ from the learner's by {difference:.3g} nats per token"
    is_broken = is_gross and (is_first_sync or not is_stale)
    if is_broken and quantizing_options and not limits.noise:  # A passed first check has cleared the rounding.
        return WeightSyncError(
            f"Sampler {sampler_id} is quantized, and computes too differently from the learner to train this model. "
            f"{measured}, and the limit is {limits.gross:.3g}. The likely cause is that the model has outliers, which "
            f"the rounding destroys. Start a new run without {' and '.join(quantizing_options)}. {_HOW_TO_SKIP}"
        )
    if is_broken:
        return WeightSyncError(
            f"Sampler {sampler_id} does not compute with the weights that it received. {measured}, and the limit is "
            f"{limits.gross:.3g}. Its engine may load shards wrongly, or lose data when it sleeps. Try "
            f"rollout.tensor_parallel_size=1 or cluster.colocate=false. {_HOW_TO_SKIP}"
        ).of_kind(FailureKind.DEVICE)
    if is_stale:
        return WeightSyncError(
            f"Sampler {sampler_id} has not followed the learner's updates. {measured}, and the limit is "
            f"{limits.stale:.3g}. The learner's own have moved by {limits.movement:.3g} nats per token. The engine "
            "probably keeps an old copy of some weights, so the run's completions and evaluations do not come from "
            f"the trained model. Try run.safe_mode=always, or other rollout.engine.options. {_HOW_TO_SKIP}"
        )
    return None


class WeightCheck:
    """Runs the checks for one start of the actors. A check calls `score_learner`, syncs, and calls `verify`.

    The two halves are separate because a colocated learner computes only while the engines sleep.
    """

    def __init__(self, config: RunConfig, actors: RunActors, run_path: Path, prompts: PromptSet) -> None:
        """Prepare the checks. The fixed text is scored as an answer to the first of the training `prompts`."""
        self._config = config
        self._actors = actors
        self._run_path = run_path
        self._prompts = prompts
        has_both_sides = actors.pool is not None and actors.plan.num_ranks > 0
        self.is_on = has_both_sides and config.sync.verify_every > 0 and not _is_simulated(config.rollout.engine.name)
        self.checked_step = -1
        """The number of steps that the policy had finished at the latest check."""
        self._expected: ScoredText | None = None
        self._learner_seconds = 0.0
        self._num_unanswered = 0
        self._has_warned = False

    @property
    def is_pending(self) -> bool:
        """Whether the learner has scored the text, and `verify` has not followed yet."""
        return self._expected is not None

    def is_due(self, step: int) -> bool:
        """Return whether the policy after `step` steps is due for a check."""
        interval = max(MIN_INTERVAL_STEPS, self._config.sync.verify_every)
        return self.is_on and (self._num_unanswered > 0 or step % interval == 0)

    def score_learner(self) -> None:
        """Score the text with the learner's current weights."""
        if not self.is_on or self._actors.learner is None:
            return
        began = time.monotonic()
        prompt = self._prompts.prompts[0].token_ids.tolist()
        try:
            self._expected = self._actors.learner.score_text(prompt, self._config.max_model_len)
        except LearnerError as error:
            error.add_note("The learner was scoring the text of the weight check. To skip it, set sync.verify_every=0.")
            raise
        self._learner_seconds = time.monotonic() - began

    def verify(self, step: int, *, is_first_sync: bool = False) -> None:
        """Compare every ready sampler with the latest `score_learner`. Do nothing if that result was already used.

        Raises:
            WeightSyncError: a sampler of the built-in vLLM engine does not compute with the learner's weights.
        """
        expected = self._expected
        self._expected = None
        if expected is None or not np.isfinite(expected.logprobs).all():  # The update reports a broken learner.
            return
        began = time.monotonic()
        scores = self._measure(expected)
        if not scores:
            return
        differences = {name: mean_difference(own.logprobs, expected.logprobs) for name, own in scores.items()}
        self.checked_step = step
        dtypes = (self._config.learner.precision, self._config.rollout.dtype)
        conditions = repr((expected.sequences, dtypes, self._actors.plan.device, self._config.rollout.engine))
        calibration = read_calibration(self._run_path, conditions) if step else None
        quantizing = self._config.rollout.quantizing_options
        limits = Limits.of(expected.logprobs, calibration, dtypes, is_quantized=bool(quantizing))
        worst = max(differences, key=differences.__getitem__)
        seconds = self._learner_seconds + time.monotonic() - began
        decoding = max(own.decode_difference for own in scores.values())
        _LOG.info(_describe(step, differences[worst], decoding, limits, seconds), extra=LOG_ONLY)
        fault = find_fault(worst, differences[worst], limits, quantizing, is_first_sync=is_first_sync)
        for name, own in scores.items():
            fault = fault or find_decode_fault(name, own.decode_difference, max(limits.noise, differences[name]))
        if fault is not None:
            self._report(fault)
        elif calibration is None:
            write_calibration(self._run_path, conditions, Calibration(expected.logprobs, differences[worst]))

    def _measure(self, expected: ScoredText) -> Mapping[str, SamplerScores]:
        """Return the scores of each sampler that answers, by ID. The pool replaces samplers that have died."""
        pool = self._actors.pool
        assert pool is not None
        ready = pool.supervisor.in_state(SamplerState.READY)
        scores, errors = _score_on(ready, expected, self._config.deadlines.sync_seconds)
        pool.supervisor.reset_health_timers()
        for sampler_id, error in errors.items():
            _LOG.info(f"Sampler {sampler_id} could not score the text of the weight check: {error}", extra=LOG_ONLY)
        self._num_unanswered = self._num_unanswered + 1 if errors and not scores else 0
        if self._num_unanswered == MAX_UNANSWERED:
            self.is_on = False
            _LOG.warning(
                "warning: The samplers cannot score a text, so the run continues without checking that they compute "
                f"with the learner's weights. The last error was: {errors.popitem()[1]}"
            )
        return scores

    def _report(self, fault: WeightSyncError) -> None:
        if self._config.rollout.uses_vllm:
            raise fault
        if not self._has_warned:
            self._has_warned = True
            _LOG.warning(f"warning: {fault} The run continues, because an engine plug-in can cause this difference.")


def _is_simulated(engine: str) -> bool:
    """Return whether the engine with this name runs no model."""
    target = ENGINES[engine].target
    return isinstance(target, type) and issubclass(target, FakeEngine)


def _score_on(
    samplers: Sequence[SamplerHandle], text: ScoredText, seconds: float
) -> tuple[Mapping[str, SamplerScores], dict[str, str]]:
    """Return the scores of the samplers that answer within `seconds`, and the errors of the others, by sampler ID."""
    import ray

    calls = {
        one.sampler_id: [one.actor.score_text.remote(text, seconds), one.actor.measure_decoding.remote(text, seconds)]
        for one in samplers
    }
    deadline = time.monotonic() + seconds + REPLY_SECONDS
    scores = {}
    errors = {}
    for sampler_id, pair in calls.items():
        try:
            replies = ray.get(pair, timeout=max(0.0, deadline - time.monotonic()))
            scores[sampler_id] = SamplerScores(*replies)
        except (ray.exceptions.RayError, TimeoutError) as error:
            errors[sampler_id] = reason(error)
    return scores, errors


def _describe(step: int, difference: float, decoding: float, limits: Limits, seconds: float) -> str:
    limit = min(limits.gross, limits.stale) if limits.noise else limits.gross
    return (
        f"weight check at step {step}, in nats per token: largest difference {difference:.3g}, limit {limit:.3g}, "
        f"movement of the learner {limits.movement:.3g} ({seconds:.2f} s); decode passes differ by {decoding:.3g}"
    )
