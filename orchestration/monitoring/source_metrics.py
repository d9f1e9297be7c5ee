"""Names the metrics that give the accuracy on one evaluation set, such as `eval/by_source/aime24/average_accuracy`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from ..records.jsonl import BY_SOURCE

# MLflow rejects very long metric names, so a data source's name is shortened to this length.
_MAX_NAME_LENGTH = 100


def source_metrics(sources: Mapping[str, Mapping[str, Any]]) -> dict[str, float]:
    """Return the accuracies of each data source, by metric name. With one source, the result is empty.

    `sources` is the field `sources` of a row of `audit/eval.jsonl`. Characters of a source's name that a tracker might
    reject are replaced with underscores.
    """
    values: dict[str, float] = {}
    for source, statistics in sources.items() if len(sources) > 1 else ():
        name = re.sub(r"[^\w.-]|^\.", "_", source)[:_MAX_NAME_LENGTH]
        while f"{BY_SOURCE}{name}/pass_accuracy" in values:  # The replacement made two names equal.
            name += "_"
        values |= {
            f"{BY_SOURCE}{name}/average_accuracy": statistics["average_accuracy"][0],
            f"{BY_SOURCE}{name}/majority_accuracy": statistics["majority_accuracy"][0],
            f"{BY_SOURCE}{name}/pass_accuracy": statistics["pass_accuracy"][str(statistics["num_completions"])][0],
        }
        if "greedy_accuracy" in statistics:
            values[f"{BY_SOURCE}{name}/greedy_accuracy"] = statistics["greedy_accuracy"][0]
    return values


def split_source(name: str) -> tuple[str, str | None]:
    """Split a metric name into (registered metric, data source). The source is None for an ordinary metric.

    Example:
        >>> split_source("eval/by_source/aime24/pass_accuracy"), split_source("learn/loss")
        (('eval/pass_accuracy', 'aime24'), ('learn/loss', None))
    """
    if not name.startswith(BY_SOURCE):
        return name, None
    source, _, statistic = name.removeprefix(BY_SOURCE).rpartition("/")
    return f"eval/{statistic}", source
