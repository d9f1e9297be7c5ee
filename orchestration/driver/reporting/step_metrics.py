"""Computes a step's `time/`, `rollout/` and `learn/` metrics."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from statistics import fmean

from quorum.types import RolloutMetadata, UpdateStats

from ...monitoring.metrics import TIME_PARTS
from ...monitoring.trace import Span
from ...records.group_log import RECOVERED

HOST_WAIT = "time/host_wait_seconds"


class StepClock:
    """Measures the wall time of each phase of a step, and of the work between steps."""

    def __init__(self) -> None:
        self._between: list[Span] = []
        self.begin()

    def begin(self) -> None:
        """Start timing a new step."""
        self.began = time.monotonic()
        self.spans: list[Span] = []
        """The step's phases, in the order in which they ended."""
        self.before = self._between
        """The work between the previous step and this one."""
        self._between = []
        self._paused_seconds = 0.0

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Count the time of the block towards the named phase of the current step. Phases must not be nested."""
        began = time.monotonic()
        try:
            yield
        finally:
            self.spans.append(Span(name, began, time.monotonic()))

    @contextmanager
    def between(self, name: str) -> Iterator[None]:
        """Time a block that runs between two steps. The next step reports the duration as `time/NAME_seconds`."""
        began = time.monotonic()
        yield
        self._between.append(Span(name, began, time.monotonic()))

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave the block out of the current step. Its `between` blocks count as work before this step."""
        began = time.monotonic()
        yield
        self.before += self._between
        self._between = []
        self._paused_seconds += time.monotonic() - began

    def metrics(self) -> dict[str, float]:
        """Return the `time/` metrics in seconds.

        Time outside all phases is reported as `time/wait_seconds`, so that the parts add up to the step time.
        """
        seconds = dict.fromkeys((*TIME_PARTS, *(span.name for span in self.before)), 0.0)
        for span in (*self.spans, *self.before):
            seconds[span.name] += span.ended - span.began
        seconds["step"] = time.monotonic() - self.began - self._paused_seconds
        seconds["wait"] = seconds["step"] - sum(seconds[name] for name in TIME_PARTS)
        return {f"time/{name}_seconds": value for name, value in seconds.items()}


def count_completions(drawn: Iterable[RolloutMetadata]) -> int:
    return sum(sum(receipt.finish_counts.values()) for receipt in drawn)


def rollout_metrics(drawn: Sequence[RolloutMetadata], seconds: float) -> dict[str, float]:
    """Compute the `rollout/` metrics of a step.

    `drawn` holds the generation metadata of each prompt, even if a filter dropped it. `seconds` is the generation time.
    """
    if not drawn:
        return {"rollout/num_groups": 0.0, "rollout/num_generated_tokens": 0.0}
    num_completions = count_completions(drawn)
    num_tokens = sum(receipt.num_tokens for receipt in drawn)
    recovered = [receipt for receipt in drawn if receipt.sampler_id == RECOVERED]
    fresh = num_tokens - sum(receipt.num_tokens for receipt in recovered)
    return {
        "rollout/completion_tokens_mean": num_tokens / num_completions,
        "rollout/truncated_share": sum(r.finish_counts.get("length", 0) for r in drawn) / num_completions,
        "rollout/num_groups": float(len(drawn)),
        "rollout/num_generated_tokens": float(num_tokens),
        "rollout/num_recovered": float(len(recovered)),
        "rollout/prefilled_ratio": sum(r.num_prefilled_tokens for r in drawn) / sum(r.num_prompt_tokens for r in drawn),
        **({"rollout/tokens_per_second": fresh / seconds} if fresh and seconds > 0 else {}),
    }


def tokens_per_second(drawn: Iterable[RolloutMetadata], seconds: float) -> dict[str, float]:
    """Return each sampler's completion tokens per second, by sampler ID.

    `drawn` holds the generation metadata of each prompt of a step, and `seconds` is the step's generation time.
    """
    tokens: Counter[str] = Counter()
    for receipt in drawn:
        names = receipt.sampler_id.split("+")  # Samplers that shared a group are credited with equal parts of it.
        tokens.update(dict.fromkeys(names, receipt.num_tokens // len(names)))
    return {name: count / seconds for name, count in tokens.items()} if seconds > 0 else {}


def learn_metrics(stats: UpdateStats, has_kl: bool) -> dict[str, float]:
    """Convert the statistics of a policy update to named metrics. The KL divergence is included only if `has_kl`."""
    if not stats.num_updates:
        skipped = stats.extra.get("learn/num_skipped_updates", 0.0)
        return {"learn/num_updates": 0.0, "learn/num_tokens": 0.0, "learn/num_skipped_updates": skipped}
    return {
        "learn/loss": stats.loss,
        "learn/grad_norm": stats.grad_norm,
        **({"learn/kl_mean": stats.kl} if has_kl else {}),
        "learn/clip_share": stats.clip_share,
        "learn/entropy_mean": stats.entropy,
        "learn/num_updates": float(stats.num_updates),
        "learn/num_tokens": float(stats.num_tokens),
        "sync/logprob_gap_mean": stats.logprob_gap,
        **{f"learn/{name}_seconds": fmean(rank_seconds(stats, name)) for name in ("forward", "backward", "optimizer")},
        **stats.extra,
    }


def rank_seconds(stats: UpdateStats, name: str) -> list[float]:
    """Return each rank's total time in its spans called `name`, or [0.0] if no rank has worked."""
    return [sum(one.ended - one.began for one in spans if one.name == name) for spans in stats.rank_spans] or [0.0]
