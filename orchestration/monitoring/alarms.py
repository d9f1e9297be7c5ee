"""Raises an alarm, with advice, for each metric above its limit. Alarms do not use ground truth."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median

from quorum.configs.schema import LearnerSection, RunConfig
from quorum.configs.voting_sections import AlarmSection

from ..records.copy_lag import LAG
from .metrics import METRICS, check_names, format_value
from .tool_metrics import CALL_SHARE, FAILURE_SHARE

GAP = "sync/logprob_gap_mean"
MAX_GAP_LIMIT = 0.1
"""Upper bound, in nats, on the alarm limit for the mismatch between sampler and learner log-probabilities.

A larger mismatch always raises an alarm, because the samples then do not represent the policy that is being updated.
"""
MIN_GAP_LIMIT = 1e-4
"""Lower bound, in nats, on the alarm limit for the mismatch between sampler and learner log-probabilities.

A smaller mismatch never raises an alarm. It does not affect updates, and float32 rounding alone can cause it.
"""
EXPERT_IMBALANCE = "learn/expert_imbalance"
"""Only a mixture of experts logs this metric. Its name also marks that routing replay has been suggested."""
UPDATE_LIMITS = {"learn/update_kl": 0.05, "learn/update_lost_share": 0.8}
"""The alarm limits for updates that are too large, and for updates that are too small to survive rounding."""
MEMORY_LIMITS = {"learn/peak_memory_share": 0.95}
COPY_LIMITS = {LAG: 1800.0}
"""Half an hour lets a checkpoint of 100 GB upload at 60 MB/s without an alarm."""
TOOL_LIMITS = {FAILURE_SHARE: 0.5}
CALLS_REARMED_AT = 0.1
"""After an alarm for a step without tool calls, this fraction of completions must call a tool before the next one."""
GAP_FACTOR = 5.0
NUM_CALIBRATION_STEPS = 10
REARMED_AT = 0.5
"""After an alarm, a metric must fall to this fraction of its limit or below before it can raise another alarm."""

_TRUNCATION_ADVICE = (
    "Increase rollout.max_completion_tokens, or set rollout.stop to the text that ends an answer. "
    "The completions are stored in groups/"
)
ADVICE = {
    "vote/unparsed_share": (
        "Set voting.extractor=auto to recognize the common answer formats, or request a format with "
        "data.prompt_suffix. For records, function calls or queries, use the extractor json, tool_call or sql. "
        "The completions are stored in groups/"
    ),
    "vote/ineligible_share": (
        "These completions make no tool call, return an empty result, repeat their answer in a loop or put it in a "
        "JSON record that voting.extractor does not read. They never earn the vote's reward, and a group in which "
        "they lead gets no label. Read them with `quorum inspect`. If they are right to give nothing, train on prompts "
        "that have an answer. Otherwise correct the prompts or voting.extractor"
    ),
    "vote/invalid_share": (
        "These SQL queries fail, read no table or depend on the clock. Read them with `quorum inspect`, and check that "
        "the prompts give the table definitions and ask for SQLite"
    ),
    "vote/truncated_share": _TRUNCATION_ADVICE,
    "vote/timed_out_share": (
        "Check the answers with the outcome timed_out in groups/, or increase voting.service.cpu_seconds"
    ),
    "vote/error_share": "Check the answers with the outcome error in groups/, and the setting voting.equivalence",
    "vote/doubtful_share": (
        'The extractor may be returning only part of the answer. See "Answer extraction" in report.html'
    ),
    "vote/abstain_share": (
        "See which of vote/unparsed_share, invalid_share, ineligible_share, truncated_share, timed_out_share and "
        "error_share is high"
    ),
    "vote/no_label_share": "Check vote/majority_ratio_mean, vote/ineligible_share and the options of voting.rule",
    "vote/unanimous_share": (
        "These groups give no learning signal. Either the prompts are too easy or the policy has collapsed"
    ),
    "vote/label_flip_share": "The pseudo-labels are unstable. Check vote/margin_mean and learner.learning_rate",
    "vote/modal_answer_share": (
        "The same answer wins on many prompts. Check the samples in report.html for signs of collapse"
    ),
    "rollout/truncated_share": _TRUNCATION_ADVICE,
    "learn/update_kl": (
        "Updates this large make the result depend on the seed. Resume with a lower learner.learning_rate, or "
        "with learner.max_update_kl=0.01"
    ),
    "learn/update_lost_share": (
        "The model lags behind its training until many updates have added up. Start a new run with "
        "learner.dither=true and learner.precision=bfloat16"
    ),
    "learn/peak_memory_share": (
        "Longer completions may exhaust the GPU. Lower learner.max_tokens_per_micro_batch, set "
        "learner.gradient_checkpointing=true, or raise learner.zero_stage"
    ),
    LAG: (
        "Losing the run's disk now would lose the work since then. Check run.log for failed uploads, and the free "
        "space and speed of run.copy_to. If the store is slow, raise checkpoint.every_steps"
    ),
    FAILURE_SHARE: (
        "Fix this first, because failed calls can also cause truncation and look like a collapse. The file run.log has "
        "each tool's first traceback, and `quorum inspect` shows the calls"
    ),
    CALL_SHARE: (
        "Read the completions with `quorum inspect`. If they write calls in plain tags, set "
        "rollout.tool_calls.format=tags. If they are cut off, increase rollout.max_completion_tokens. Otherwise ask "
        "for a call in the prompts"
    ),
    GAP: (
        "Check rollout.dtype, learner.precision and rollout.engine.options. A mismatch is expected with "
        "rollout.top_p, top_k or min_p, which only the samplers apply"
    ),
}
"""Maps a metric to the advice in its alarm message, without the final period."""


class Alarms:
    """Checks each step's metrics against limits, and reports a metric only when it crosses its limit.

    Example:
        alarms = Alarms({"vote/truncated_share": 0.3})
        for sentence in alarms.check(values):
            display.event(sentence)
    """

    def __init__(self, limits: Mapping[str, float], raised: Sequence[str] = ()) -> None:
        """Create an alarm checker with the given limits.

        Args:
            limits: the upper limit of each metric, by registered name.
            raised: the metrics whose alarm was already active before a resume. They are not reported a second time.

        Raises:
            ValueError: a metric is not registered, or a limit is NaN.
        """
        check_names(limits)
        if wrong := [name for name, limit in limits.items() if math.isnan(limit)]:
            raise ValueError(f"The alarm limit for {wrong[0]} must be a number, got NaN.")
        self._limits = dict(limits)
        self._raised = set(raised) & limits.keys()

    @property
    def raised(self) -> tuple[str, ...]:
        """The sorted names of the metrics that have raised an alarm and have not recovered since."""
        return tuple(sorted(self._raised))

    def move_limit(self, name: str, limit: float) -> None:
        """Change a metric's limit for all later checks."""
        self._limits[name] = limit

    def check(self, values: Mapping[str, float | None]) -> list[str]:
        """Return a message for each metric that crossed its limit in this step.

        A message gives the metric, its value, its limit and advice. A metric is reported again only after it has fallen
        to half its limit or below, so a value that oscillates around the limit raises one alarm.
        """
        messages = []
        for name, limit in self._limits.items():
            value = values.get(name)
            if value is None:
                continue
            if value > limit and name not in self._raised:
                messages.append(_alarm_message(name, value, limit, self._advice(name)))
                self._raised.add(name)
            elif value <= REARMED_AT * limit:
                self._raised.discard(name)
        return messages

    def _advice(self, name: str) -> str:
        return ADVICE.get(name, "Check its curve in report.html")


class RunAlarms(Alarms):
    """All alarms of a training run, with advice that suits its settings. One is for a step without any tool call."""

    def __init__(self, config: RunConfig, raised: Sequence[str] = ()) -> None:
        limits = {**TOOL_LIMITS, **alarm_limits(config.voting.alarms), **UPDATE_LIMITS, GAP: MAX_GAP_LIMIT}
        super().__init__(limits | MEMORY_LIMITS | COPY_LIMITS, raised)
        self._raised |= {CALL_SHARE, EXPERT_IMBALANCE} & set(raised)
        has_routing_noise = config.computes_in_16_bits and not config.learner.replay_routing
        self._noisy_ceiling = config.learner.max_update_kl if has_routing_noise else None
        self._own_advice = _update_advice(config.learner)
        self._examples: Mapping[str, str] = {}

    def check(self, values: Mapping[str, float | None], examples: Mapping[str, str] | None = None) -> list[str]:
        """Return a step's new alarms. `examples` maps a metric to a text to quote, such as a tool's error."""
        self._examples = examples or {}
        return self._check_calls(values.get(CALL_SHARE)) + super().check(values) + self._check_routing_noise(values)

    def _advice(self, name: str) -> str:
        advice = self._own_advice.get(name) or super()._advice(name)
        return f"One example is {self._examples[name]!r}. {advice}" if name in self._examples else advice

    def _check_routing_noise(self, values: Mapping[str, float | None]) -> list[str]:
        """Suggest routing replay once, when the KL ceiling lowers the learning rate of a 16-bit mixture of experts."""
        ceiling, kl = self._noisy_ceiling, values.get("learn/update_kl") or 0.0
        if ceiling is None or kl <= ceiling or EXPERT_IMBALANCE not in values or EXPERT_IMBALANCE in self._raised:
            return []
        self._raised.add(EXPERT_IMBALANCE)
        return [
            f"The learner lowers its rate, because learn/update_kl is {kl:.2g}, above learner.max_update_kl="
            f"{ceiling:g}. In a 16-bit mixture of experts, rounding changes the routes, which inflates that KL. "
            "Consider a new run with learner.replay_routing=true."
        ]

    def _check_calls(self, share: float | None) -> list[str]:
        if share == 0 and CALL_SHARE not in self._raised:
            self._raised.add(CALL_SHARE)
            return [f"No completion of this step called a tool ({CALL_SHARE} is 0). {ADVICE[CALL_SHARE]}."]
        if share is not None and share >= CALLS_REARMED_AT:
            self._raised.discard(CALL_SHARE)
        return []


def _update_advice(section: LearnerSection) -> dict[str, str]:
    """Return advice on the update size for a run that has a KL ceiling or dithers."""
    advice = {}
    if (ceiling := section.max_update_kl) is not None:
        advice["learn/update_kl"] = (
            f"The learner lowers its rate to meet learner.max_update_kl={ceiling:g}. If the value stays high, start a "
            "new run with a lower learner.learning_rate"
            if ceiling <= UPDATE_LIMITS["learn/update_kl"]
            else f"The setting learner.max_update_kl={ceiling:g} allows updates that make the result depend on the "
            "seed. Resume with a lower value, such as 0.01"
        )
    if section.dither:
        fix = "a higher learner.learning_rate" if section.precision == "bfloat16" else "learner.precision=bfloat16"
        advice["learn/update_lost_share"] = f"The model lags behind its training. Start a new run with {fix}"
    return advice


def alarms(values: Mapping[str, float | None], limits: Mapping[str, float]) -> list[str]:
    """Return an alarm message for each metric above its limit, without regard to earlier steps."""
    return Alarms(limits).check(values)


def _alarm_message(name: str, value: float, limit: float, advice: str) -> str:
    shown, bound = format_value(name, value), format_value(name, limit)
    description = METRICS[name].help.partition(";")[0]
    return f"{name} is {shown}, above its limit of {bound} ({description[0].lower()}{description[1:]}). {advice}."


def alarm_limits(section: AlarmSection) -> dict[str, float]:
    """Return the configured alarm limits, keyed by metric name."""
    limits = section.model_dump() | {"ineligible": section.unparsed, "invalid": section.unparsed}
    return {f"vote/{name}_share": limit for name, limit in limits.items()}


class GapLimit:
    """Sets the alarm limit for the mismatch between the sampler's and the learner's log-probabilities.

    Some mismatch is normal, and its size depends on the precision and the kernels in use. The limit is therefore
    calibrated on the run's first NUM_CALIBRATION_STEPS measured steps. It is GAP_FACTOR times their median mismatch,
    clamped to [MIN_GAP_LIMIT, MAX_GAP_LIMIT].
    """

    def __init__(self, first: Sequence[float], *, has_usual: bool) -> None:
        """Create the alarm limit for the mismatch between sampler and learner log-probabilities.

        Args:
            first: the mismatches of the run's first steps, saved before a resume. Empty for a new run.
            has_usual: True for on-policy training, where the mismatch has a typical size to calibrate on. With False,
                the limit stays at MAX_GAP_LIMIT. Off-policy mismatch has no typical size, because it grows with the
                updates made since sampling.
        """
        self.first, self._is_on_policy = tuple(first), has_usual

    def update(self, gap: float | None) -> float:
        """Record a step's log-probability mismatch (`gap`) and return the alarm limit for that step.

        `gap` is None if the step did not update the policy.
        """
        if self._is_on_policy and len(self.first) == NUM_CALIBRATION_STEPS:
            return min(MAX_GAP_LIMIT, max(MIN_GAP_LIMIT, GAP_FACTOR * median(self.first)))
        if gap is not None:
            self.first = (*self.first, gap)[:NUM_CALIBRATION_STEPS]
        return MAX_GAP_LIMIT
