"""Detects a collapse in classification tasks from how often the policy predicts each class.

The usual check (eval/health) asks whether the run's first evaluation also produced the policy's answer. With few
classes, that is nearly always true. A drift towards one class still shows in the class frequencies across prompts.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from quorum.configs.schema import VotingSection
from quorum.registry import built_in_name
from quorum.types import Prompt
from quorum.voting.balance import is_balanced

from .probe_set import Answers


def class_metrics(
    prompts: Sequence[Prompt], voting: VotingSection, now: Answers, baseline: Answers
) -> dict[str, float]:
    """Measure how similar the frequencies of predicted classes are now and in the run's baseline evaluation.

    The result holds eval/class_overlap (1 means equal frequencies) and its sampling noise. It is empty if no prompt can
    be compared.

    A prompt counts if the `label` extractor reads its answers and it has a majority class in both evaluations.

    The rule `balanced` is meant to move away from a biased baseline. With that rule, the frequencies are compared with
    equal frequencies instead.

    Args:
        prompts: The evaluation prompts.
        voting: The run's voting settings. Their extractor applies to prompts that name no other.
        now: The majority answer of each prompt in this evaluation, by prompt ID.
        baseline: The same for the baseline evaluation, which is normally the run's first.
    """
    extractor = voting.extractor.name
    names = [one.prompt_id for one in prompts if built_in_name("extractor", one.extractor or extractor) == "label"]
    if is_balanced(voting):
        counts = Counter(min(now[name]) for name in names if name in now)
        return _overlap_with_equal_shares(counts, len(voting.extractor.options.get("classes", counts)))
    pairs = [(min(baseline[name]), min(now[name])) for name in names if name in now and name in baseline]
    if not pairs:
        return {}
    lost = Counter(before for before, after in pairs if before != after)
    gained = Counter(after for before, after in pairs if before != after)
    # If a prompt is as likely to enter a class as to leave it, n such moves change the class's count by about sqrt(n).
    noise = math.fsum(math.sqrt(moves) for moves in (lost + gained).values()) / 2
    return {
        "eval/class_overlap": 1 - (gained - lost).total() / len(pairs),
        "eval/class_overlap_noise": noise / len(pairs),
    }


def _overlap_with_equal_shares(counts: Counter[str], num_classes: int) -> dict[str, float]:
    """Return the class metrics from the number of prompts that each class won. A constant class has overlap 1 / C."""
    if not (total := counts.total()):
        return {}
    # The noise is half the sum of the C standard errors that equally likely classes would have.
    return {
        "eval/class_overlap": math.fsum(min(count / total, 1 / num_classes) for count in counts.values()),
        "eval/class_overlap_noise": math.sqrt((num_classes - 1) / total) / 2,
    }
