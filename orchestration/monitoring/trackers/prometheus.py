"""Exports a run's metrics to Prometheus through the metrics endpoint of the driver's Ray node.

Ray adds the prefix `ray_` to every metric name. Ray also drops a gauge that has not been set for two report intervals
(20 s by default). Most training steps take longer than that, so a background thread keeps setting the last values.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from quorum.registry import Options

from ..metrics import find_metric
from ..source_metrics import split_source
from .sink import Kept, SinkRun, StepFacts

PREFIX = "quorum_"
STALENESS_BUCKETS = (0.5, 1.5, 2.5, 4.5, 8.5, 16.5)
"""Histogram boundaries for staleness, the number of policy versions by which a rollout lags behind the learner.

They lie between whole numbers, and start at 0.5 because Ray requires positive boundaries.
"""
TRANSFER_BUCKETS = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0)
SAMPLER_TOKENS = PREFIX + "sampler_tokens_per_second"
SAMPLER_GROUPS = PREFIX + "sampler_running_groups"
QUEUE_DEPTH = PREFIX + "queue_depth_groups"
STALENESS = PREFIX + "staleness_versions"
TRANSFER = PREFIX + "transfer_seconds"
STEP = PREFIX + "step"
MAX_REFRESH_SECONDS = 5.0
"""Upper limit on the interval at which the gauges are set again, so that Ray does not drop them.

The actual interval is the smaller of this value and half of Ray's report interval.
"""
_PLAIN = "".join(map(chr, range(ord(" "), 127)))


class PrometheusOptions(Options):
    """The `prometheus` sink has no options, because Ray's configuration determines the endpoint."""


def gauge_name(metric: str) -> str:
    """Return the gauge name for a registered metric, without Ray's prefix.

    Example:
        >>> gauge_name("vote/agreement_mean")
        'quorum_vote_agreement_mean'
    """
    return PREFIX + metric.replace("/", "_")


def label(text: str) -> str:
    """Percent-encode the non-ASCII and control characters in a label value, because Ray accepts only ASCII.

    Example:
        >>> label("lr 1e-6"), label("été")
        ('lr 1e-6', '%C3%A9t%C3%A9')
    """
    return quote(text, safe=_PLAIN, errors="surrogatepass")


def refresh_seconds() -> float:
    """Return the interval at which a gauge must be set again, so that Ray does not drop it."""
    import ray

    return min(MAX_REFRESH_SECONDS, max(ray._config.metrics_report_interval_ms(), 1000) / 2000)


class PrometheusSink:
    """Exports one run's metrics as Prometheus gauges and histograms.

    Every series has a `run` tag. Per-sampler gauges also have `sampler` and `device` tags. The accuracies of a single
    evaluation set have a `source` tag.
    """

    def __init__(self, run: SinkRun, options: PrometheusOptions) -> None:
        self._tags = {"run": label(run.name)}
        self._gauges: dict[str, Any] = {}
        self._histograms: dict[str, Any] = {}
        self._seen: dict[str, dict[str, str]] = {}
        # (gauge name, sampler or data source) -> (last value, tags).
        self._values: dict[tuple[str, str], tuple[float, dict[str, str]]] = {}
        self._is_closed = threading.Event()
        self._refresher: threading.Thread | None = None

    def open(self) -> Kept:
        from ray.util.metrics import Histogram

        for name, buckets, text in (
            (STALENESS, STALENESS_BUCKETS, "Policy versions between a group's oldest token and the trained policy"),
            (TRANSFER, TRANSFER_BUCKETS, "Seconds to send new weights to every sampler"),
        ):
            self._histograms[name] = Histogram(name, text, boundaries=list(buckets), tag_keys=("run",))
        if self._refresher is None:
            self._is_closed.clear()
            self._refresher = threading.Thread(target=self._refresh_gauges, name="prometheus", daemon=True)
            self._refresher.start()
        return {}

    def write(self, step: int, values: Mapping[str, float]) -> None:
        for name, value in values.items():
            metric, source = split_source(name)
            if source is None:
                self._set(gauge_name(name), value, spec.help if (spec := find_metric(name)) else name)
            else:
                self._set(f"{gauge_name(metric)}_by_source", value, f"{metric} of one set", {"source": label(source)})

    def observe(self, facts: StepFacts) -> None:
        self._set(STEP, facts.step, "Last completed step")
        self._set(QUEUE_DEPTH, facts.queue_depth, "Groups waiting for a sampler")
        for name in facts.devices:
            self._seen[name] = {"sampler": label(name), "device": label(facts.devices[name])}
        for name, tags in self._seen.items():  # A removed sampler reports 0 instead of its last value.
            rate = facts.tokens_per_second.get(name, 0.0)
            self._set(SAMPLER_TOKENS, rate, "Completion tokens per second of one sampler", tags)
            self._set(SAMPLER_GROUPS, facts.running_groups.get(name, 0), "Groups running on one sampler", tags)
        for age in facts.ages:
            self._histograms[STALENESS].observe(age, tags=self._tags)
        if facts.transfer_seconds is not None:
            self._histograms[TRANSFER].observe(facts.transfer_seconds, tags=self._tags)

    def close(self, is_failed: bool) -> None:
        """Stop refreshing the gauges, after which Ray drops them."""
        self._is_closed.set()
        if self._refresher is not None:
            self._refresher.join(timeout=MAX_REFRESH_SECONDS)
            self._refresher = None

    def _refresh_gauges(self) -> None:
        """Set every gauge to its last value periodically, until the sink is closed."""
        while not self._is_closed.wait(timeout=refresh_seconds()):
            # If this overwrites a value that was set a moment ago, the next refresh restores it.
            for (name, _), (value, tags) in self._values.copy().items():
                self._gauges[name].set(value, tags=tags)

    def _set(self, name: str, value: float, text: str, tags: Mapping[str, str] | None = None) -> None:
        from ray.util.metrics import Gauge

        more = dict(tags or {})
        if name not in self._gauges:
            self._gauges[name] = Gauge(name, text, tag_keys=("run", *more))
        self._gauges[name].set(float(value), tags=self._tags | more)
        self._values[name, more.get("sampler") or more.get("source", "")] = float(value), self._tags | more
