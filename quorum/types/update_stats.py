"""Defines the statistics that the learner reports for a training step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


class ComputedTokens(NamedTuple):
    """The tokens that a model ran on, in as much detail as a count of its operations needs."""

    ranges: tuple[tuple[int, int], ...] = ()
    """The (start, end) positions of the tokens within their sequences. A shared prompt has a separate range."""
    num_scored: int = 0
    """The number of tokens that got a log-probability."""


class RankSpan(NamedTuple):
    """One piece of a learner rank's work, such as a forward pass. Times are seconds since its step began."""

    name: str
    began: float
    ended: float


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateStats:
    """Training statistics of one step, reduced over all learner ranks. Values are 0 if the step made no update."""

    step: int
    version: int
    """The version number of the policy weights after the step."""
    num_updates: int = 0
    """Number of optimizer steps."""
    loss: float = 0.0
    """The loss, averaged over the tokens of the batch."""
    grad_norm: float = 0.0
    """Gradient norm before clipping."""
    kl: float = 0.0
    """Mean per-token KL divergence from the reference model (`learner.kl.reference`), or 0.0 if not computed."""
    entropy: float = 0.0
    """Mean token entropy of the policy in nats."""
    logprob_gap: float = 0.0
    """Mean absolute difference between learner and sampler log-probabilities of trained tokens, before the update."""
    clip_share: float = 0.0
    num_tokens: int = 0
    seconds: float = 0.0
    host_seconds: float = 0.0
    """The part of `seconds` in which the driver planned the update and exchanged messages with the ranks."""
    left_out: tuple[int, ...] = ()
    """The positions in the batch of the prompts that were not trained on because of NaN or infinite values.

    A prompt is listed only if every optimizer step that included its completions was skipped.
    """
    extra: Mapping[str, float] = field(default_factory=dict)
    """Additional `learn/*` metrics, keyed by their full names."""
    trained: ComputedTokens = ComputedTokens()
    """The tokens of one epoch that got a forward and a backward pass."""
    measured: ComputedTokens = ComputedTokens()
    """The tokens of one epoch that got only a forward pass, for the metrics."""
    rank_spans: tuple[tuple[RankSpan, ...], ...] = ()
    """The work of each rank, in order."""
    dispatched_at: float = 0.0
    """When the driver sent the step to the ranks, on its monotonic clock."""
