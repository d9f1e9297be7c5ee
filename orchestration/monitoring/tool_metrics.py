"""Computes the metrics of tool calls for a training step or an evaluation."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Literal

from quorum.types import CallStatus, RolloutMetadata

_FAILURES = {"malformed": CallStatus.MALFORMED, "error": CallStatus.ERROR, "timeout": CallStatus.TIMED_OUT}
CALL_SHARE, FAILURE_SHARE = "rollout/tool_call_share", "rollout/tool_failure_share"
FAILURE_PARTS = tuple(f"rollout/tool_{name}_share" for name in _FAILURES)
"""The metrics that add up to `FAILURE_SHARE`."""
TOOL_METRICS = frozenset(
    f"{prefix}/tool_{name}"
    for prefix in ("rollout", "eval")
    for name in ("call_share", "calls_mean", "tokens_mean", "failure_share", *(f"{one}_share" for one in _FAILURES))
)
"""The names of all metrics that `tool_metrics` can return."""


def tool_metrics(prefix: Literal["rollout", "eval"], groups: Iterable[RolloutMetadata | None]) -> dict[str, float]:
    """Return the metrics `PREFIX/tool_*` of the given groups. Without any call, the failure rates are omitted."""
    generated = [group for group in groups if group is not None]
    num_completions = sum(sum(group.finish_counts.values()) for group in generated)
    if not num_completions:
        return {}
    uses = [group.tool_use for group in generated if group.tool_use is not None]
    calls = sum((Counter(use.status_counts) for use in uses), Counter[CallStatus]())
    values = {
        "call_share": sum(use.num_callers for use in uses) / num_completions,
        "calls_mean": calls.total() / num_completions,
        "tokens_mean": sum(use.num_tokens for use in uses) / num_completions,
        **{f"{name}_share": calls[status] / calls.total() for name, status in _FAILURES.items() if calls},
    }
    if calls:
        values["failure_share"] = (calls.total() - calls[CallStatus.OK]) / calls.total()
    return {f"{prefix}/tool_{name}": value for name, value in values.items()}


def failure_examples(groups: Iterable[RolloutMetadata | None]) -> dict[str, str]:
    """Return the groups' most common error message under the key `FAILURE_SHARE`, or nothing if no call failed."""
    counts = Counter[str]()
    for use in (group.tool_use for group in groups if group is not None and group.tool_use is not None):
        for status, text in use.failures:
            counts[text] += use.status_counts[status]
    return {FAILURE_SHARE: counts.most_common(1)[0][0]} if counts else {}


def describe_tool_use(values: Mapping[str, Any]) -> str:
    """Summarize an evaluation's tool metrics for the user. Return "" if the model had no tools."""
    if (share := values.get("eval/tool_call_share")) is None:
        return ""
    text = f"{share:.1%} of the completions called a tool."
    if not share:
        return text
    malformed, failed, late = (values[f"eval/tool_{name}_share"] for name in _FAILURES)
    return f"{text} Of the calls, {malformed:.1%} were malformed, {failed:.1%} failed and {late:.1%} timed out."
