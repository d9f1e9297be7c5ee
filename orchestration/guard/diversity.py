"""Measures whether a few answers are taking over the policy's greedy answers to the held-out prompts.

`eval/health` counts any answer that the base model also gave, so it rewards a policy that always names the same class.
This measure falls in that case, for any kind of answer. It does not fall if training corrects a bias of the base model.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from quorum.text.questions import question_of_row

from ..monitoring.vote_metrics import majority_of
from ..records.evaluation_identity import incomparable_attempts
from ..records.group_table import read_file
from ..records.jsonl import Row
from ..records.run_reader import RunReader

DIVERSITY, DIVERSITY_NOISE = "eval/diversity", "eval/diversity_noise"
NUM_COMMON = 3
"""The most answers that are counted together, because a policy with many classes can also collapse to two or three."""
GreedyAnswers = Mapping[tuple[str, str], str]
"""Maps (data source, prompt ID) to the greedy answer, for one copy of each question that has an answer."""
_COLUMNS = (
    *("prompt_id", "prompt_text", "question_hash", "data_source"),
    *("answers", "cluster", "sizes", "representatives", "ineligible"),
)


def diversity_at(run_path: Path, step: int, *, by_samples: bool = False) -> dict[str, float]:
    """Compare the stored greedy answers after `step` steps with the first ones that have the same settings.

    `by_samples` takes each prompt's majority answer in place of the greedy one.
    """
    outdated = incomparable_attempts(run_path)
    run = RunReader(run_path)
    stored = run.evaluation_files if by_samples else run.greedy_files()
    files = {at: file for at, file in stored.items() if file.incarnation not in outdated}
    if step not in files:
        return {}
    return diversity_metrics(_read_answers(files[min(files)].path), _read_answers(files[step].path))


def diversity_metrics(baseline: GreedyAnswers, now: GreedyAnswers) -> dict[str, float]:
    """Return 1 minus the fraction of prompts that the most common answers have gained, with its sampling noise.

    The data source with the clearest gain decides. A net loss of answers counts like such a gain. The result is empty
    if the baseline has no answer.
    """
    pairs = defaultdict(list)
    for source, question in sorted(baseline.keys() & now.keys()):
        pairs[source].append((baseline[source, question], now[source, question]))
    gains = [_gain_of_common(own, count) for own in pairs.values() for count in range(1, NUM_COMMON + 1)]
    if not baseline:
        return {}
    num_changed = len(baseline.keys() ^ now.keys())
    gains.append((1 - len(now) / len(baseline), math.sqrt(num_changed) / len(baseline)))
    gain, noise = max(gains, key=lambda one: one[0] - one[1])
    return {DIVERSITY: 1 - max(gain, 0), DIVERSITY_NOISE: noise}


def _gain_of_common(pairs: Sequence[tuple[str, str]], count: int) -> tuple[float, float]:
    """Return the rise in the fraction of prompts that the `count` most common answers cover, and its noise."""
    before, after = (dict(Counter(answers).most_common(count)) for answers in zip(*pairs, strict=True))
    # If a prompt is as likely to enter these answers as to leave them, n moves change their count by about sqrt(n).
    num_moves = sum((old in after) != (new in after) for old, new in pairs)
    return (sum(after.values()) - sum(before.values())) / len(pairs), math.sqrt(num_moves) / len(pairs)


def _read_answers(path: Path) -> GreedyAnswers:
    first_copies: dict[tuple[str, str], Row] = {}
    for row in read_file(path, _COLUMNS).to_pylist():
        first_copies.setdefault((row["data_source"], question_of_row(row)), row)
    return {
        (row["data_source"], row["prompt_id"]): answer
        for row in first_copies.values()
        if row["answers"] and (answer := majority_of(row)) is not None
    }
