"""Detects a collapse in classification tasks from how often the policy predicts each class.

The usual check (eval/health) asks whether the run's first evaluation also produced the policy's answer. With few
classes, that is nearly always true. A drift towards one class still shows in the class frequencies across prompts.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from quorum.registry import built_in_name
from quorum.types import Prompt

from .probe_set import Answers


def class_metrics(prompts: Sequence[Prompt], extractor: str, now: Answers, baseline: Answers) -> dict[str, float]:
    """Measure how similar the frequencies of predicted classes are now and in the run's baseline evaluation.

    The result holds eval/class_overlap (1 means equal frequencies) and its sampling noise. It is empty if no prompt can
    be compared.

    A prompt counts if the `label` extractor reads its answers and it has a majority class in both evaluations.

    Args:
        prompts: The evaluation prompts.
        extractor: The name of the run's answer extractor, which applies to prompts that name no other.
        now: The majority answer of each prompt in this evaluation, by prompt ID.
        baseline: The same for the baseline evaluation, which is normally the run's first.
    """
    names = [one.prompt_id for one in prompts if built_in_name("extractor", one.extractor or extractor) == "label"]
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
