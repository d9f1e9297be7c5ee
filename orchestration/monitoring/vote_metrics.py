"""Computes the voting metrics of a step. docs/reference/metrics.md defines each value."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from quorum.registry import built_in_name
from quorum.stats import fraction_standard_error
from quorum.types import Outcome, Resolution, ScoreReceipt, Tally
from quorum.voting.answers.sql_execution import split_order
from quorum.voting.ineligible import count_ineligible, majority_cluster

REVEALED = ("ground_truth", "table")
"""The label sources that look up a prompt's answer instead of voting on it.

The metric `vote/num_revealed_labels` counts the prompts that got their label from one of these sources.
"""
OUTCOME_METRICS = {outcome: f"vote/{outcome.value}_share" for outcome in Outcome}
"""Maps each outcome of answer extraction, such as answered or truncated, to its metric.

Each metric is the fraction of a step's completions with that outcome. The fractions sum to 1.
"""
EXTERNAL_VOTE_METRICS = {
    "vote/teacher_agreement": ("teacher", "pooled_teacher", "ema_teacher", "momentum", "anchored"),
    "vote/view_agreement": ("cross_view",),
}
"""The metrics that compare the policy's majority answer with a second opinion.

That opinion comes from a teacher model, or from the policy on a paraphrase of the prompt. Each metric name maps
to the label sources (values of `voting.labels`) for which the metric is computed.
"""


def majority_of(row: Mapping[str, Any]) -> str | None:
    """Return the most common answer to a prompt, or None if there is none, it ties or ineligible answers block it.

    `row` is the prompt's row in a group file, with the columns `sizes`, `representatives` and `ineligible`.
    """
    winner = majority_cluster(row["sizes"], row["representatives"], row["ineligible"])
    return None if winner is None else str(row["representatives"][winner])


def tied_chances(row: Mapping[str, Any]) -> dict[str, float]:
    """Return each answer's chance to win a tied vote that is decided at random. The result is empty without a tie.

    `row` is as for `majority_of`. An ineligible answer can take part in the tie, but it is left out of the result.

    Example:
        >>> tied_chances({"sizes": [2, 2, 1], "representatives": ["7", "8", "9"], "ineligible": None})
        {'7': 0.5, '8': 0.5}
    """
    most = max(row["sizes"], default=0)
    has_rivals = row["sizes"].count(most) > 1 or row["ineligible"]
    if not most or not has_rivals or majority_of(row) is not None:
        return {}
    votes = dict(zip(row["representatives"], row["sizes"], strict=True))
    leaders = [answer for answer, size in votes.items() if size == most]
    ineligible = count_ineligible(row["ineligible"])
    totals = {answer: votes.get(answer, 0) + ineligible.get(answer, 0) for answer in (*leaders, *ineligible)}
    highest = max(totals.values())
    tied = [answer for answer, total in totals.items() if total == highest]
    return {answer: 1 / len(tied) for answer in leaders if answer in tied}


def own_lead(sizes: Sequence[int], num_completions: int) -> tuple[float, float]:
    """Return the most common answer's share of a group's completions, and its lead over the next answer.

    Example:
        >>> own_lead([1, 2], 4)
        (0.5, 0.25)
    """
    first, second, *_ = (*sorted(sizes, reverse=True), 0, 0)
    return first / num_completions, (first - second) / num_completions


def is_revealed(*provenances: str | None) -> bool:
    """Return whether any of these label sources looks up a prompt's answer instead of voting on it."""
    return any(_is_from(provenance, REVEALED) for provenance in provenances if provenance)


def _agreement_and_margin(tally: Tally, resolution: Resolution) -> tuple[float, float]:
    """Return the result of a group's vote. A given label is no vote, so the group's own answers count instead."""
    if is_revealed(tally.jury_provenance, resolution.provenance):
        return own_lead(tally.sizes, len(tally.cluster))
    return resolution.agreement, resolution.margin


def by_cluster(cluster: Iterable[int]) -> dict[int, list[int]]:
    """Return the indices of the completions that gave each answer.

    `cluster` holds one answer ID per completion. Equivalent answers share an ID, and -1 means no answer. The result
    lists the most common answer first and -1 last.

    Example:
        >>> by_cluster([1, -1, 0, 0])
        {0: [2, 3], 1: [0], -1: [1]}
    """
    found: dict[int, list[int]] = {}
    for place, number in enumerate(cluster):
        found.setdefault(number, []).append(place)
    return dict(sorted(found.items(), key=lambda item: (item[0] < 0, -len(item[1]), item[0])))


def entropy(counts: Iterable[int]) -> float:
    """Return the Shannon entropy, in nats, of a distribution given as counts.

    Example:
        >>> entropy([4, 0]), round(entropy([1, 1]), 4)
        (0.0, 0.6931)
    """
    positive = [count for count in counts if count > 0]
    total = sum(positive)
    return math.fsum(count / total * math.log(total / count) for count in positive)


def vote_metrics(
    tallies: Sequence[Tally],
    resolutions: Sequence[Resolution],
    receipts: Sequence[ScoreReceipt],
    *,
    prompt_ids: Sequence[str] | None = None,
    label_flips: Sequence[bool | None] = (),
    supported: Sequence[bool | None] = (),
) -> dict[str, float]:
    """Compute the vote/* metrics of one step. Metrics that cannot be measured are omitted.

    Args:
        tallies: [P] the vote counts of each of the step's P groups, including those that a filter dropped. A group is
            one prompt's completions.
        resolutions: [P] the chosen pseudo-label and the agreement of each group.
        receipts: a summary of the rewards of each group that was not dropped.
        prompt_ids: [P] the prompt of each group. Metrics that compare answers across prompts count a repeated prompt
            only once. None treats every group as a different prompt.
        label_flips: for each prompt, whether its pseudo-label changed since it was last used. None means unknown.
        supported: for each prompt, whether the policy already gave the current majority answer when it first saw
            that prompt. None means unknown.
    """
    if not tallies:
        return {}
    outcomes = Counter(outcome for tally in tallies for outcome in tally.outcomes)
    num_completions = sum(outcomes.values())
    abstained = sum(c < 0 for t in tallies for c in t.cluster) - outcomes[Outcome.STOPPED]
    pairs = list(zip(tallies, resolutions, strict=True))
    leads = [_agreement_and_margin(tally, resolution) for tally, resolution in pairs]
    over_groups = {
        "vote/agreement_mean": sum(agreement for agreement, _ in leads),
        "vote/margin_mean": sum(margin for _, margin in leads),
        "vote/majority_ratio_mean": sum(max(t.sizes, default=0) / len(t.cluster) for t in tallies),
        "vote/doubtful_share": sum(t.is_doubtful for t in tallies),
        "vote/unanimous_share": sum(max(t.sizes, default=0) == len(t.cluster) - t.num_stopped for t in tallies),
        "vote/no_label_share": sum(r.pseudo_label is None for r in resolutions),
        "vote/kept_share": sum(r.end_state is None for r in resolutions),
        # Clusters that hold only external votes have size 0 and are not counted.
        "vote/distinct_answers_per_prompt": sum(size > 0 for t in tallies for size in t.sizes),
    }
    values = {
        **{name: total / len(tallies) for name, total in over_groups.items()},
        **{name: outcomes[outcome] / num_completions for outcome, name in OUTCOME_METRICS.items()},
        "vote/abstain_share": abstained / num_completions,
        "vote/num_intransitive_merges": float(sum(t.num_intransitive_merges for t in tallies)),
        "vote/num_undecided_pairs": float(sum(t.num_undecided_pairs for t in tallies)),
        "vote/num_revealed_labels": float(sum(is_revealed(t.jury_provenance, r.provenance) for t, r in pairs)),
    }
    entropies = [entropy(tally.sizes) for tally in tallies if any(tally.sizes)]
    if entropies:
        values["vote/answer_entropy_mean"] = sum(entropies) / len(entropies)
    compared = [has_flipped for has_flipped in label_flips if has_flipped is not None]
    if compared:
        values["vote/label_flip_share"] = sum(compared) / len(compared)
    known = [is_supported for is_supported in supported if is_supported is not None]
    if known:
        values["vote/supported_share"] = sum(known) / len(known)
        values["vote/supported_noise"] = fraction_standard_error(sum(known), len(known))
    rewarded = sum(len(receipt.completion_tokens) for receipt in receipts)
    rewarded -= sum(tally.num_stopped for tally, resolution in pairs if not resolution.end_state)
    if rewarded:
        values["vote/reward_mean"] = sum(receipt.reward_sum for receipt in receipts) / rewarded
        values["vote/unjudged_share"] = sum(receipt.num_unjudged for receipt in receipts) / rewarded
    if receipts:
        values["vote/weight_mean"] = sum(receipt.weight for receipt in receipts) / len(receipts)
        values["vote/penalised_share"] = sum(receipt.penalty > 0 for receipt in receipts) / len(receipts)
    for name, provenances in EXTERNAL_VOTE_METRICS.items():
        judged = [t for t in tallies if _is_from(t.jury_provenance, provenances) and max(t.jury, default=-1) >= 0]
        if judged:
            values[name] = sum(_agrees_with_jury(tally) for tally in judged) / len(judged)
    modal = modal_answers(tallies, range(len(tallies)) if prompt_ids is None else prompt_ids)
    values["vote/distinct_answers"] = float(len(modal))
    if modal:
        values["vote/modal_answer_share"] = max(modal.values()) / sum(modal.values())
        values["vote/modal_answer_entropy"] = entropy(modal.values())
    return values


def _is_from(provenance: str, sources: Sequence[str]) -> bool:
    return built_in_name("labels", provenance) in sources


def _agrees_with_jury(tally: Tally) -> bool:
    """Return whether the policy's majority answer matches that of a teacher model or of a paraphrased prompt.

    `tally` holds the votes of both sides. A tie on either side gives False.
    """
    own = majority_cluster(tally.sizes, tally.representatives, tally.ineligible)
    external = [tally.jury.count(number) for number in range(len(tally.sizes))]
    return own is not None and own == majority_cluster(external, tally.representatives, tally.jury_ineligible)


def modal_answers(tallies: Sequence[Tally], prompts: Sequence[object]) -> Counter[str]:
    """Count, for each answer, the prompts on which it is the most common answer.

    A repeated prompt's votes are added up first. A tie goes to the lexicographically smaller answer. Prompts without
    any answer are skipped.

    Args:
        tallies: the vote counts of each group of completions.
        prompts: an identifier of each group's prompt, in the same order.
    """
    votes: dict[object, Counter[str]] = {}
    for prompt, tally in zip(prompts, tallies, strict=True):
        # A SQL query is stored as its result, and different queries with one result must count as one answer.
        stored = {} if tally.jury else dict(zip(tally.cluster, tally.answers, strict=True))
        names = [
            name if name in tally.answers else stored.get(i) or name for i, name in enumerate(tally.representatives)
        ]
        for name, size in zip(names, tally.sizes, strict=True):
            votes.setdefault(prompt, Counter())[split_order(name)[0]] += size
    answered = [sizes for sizes in votes.values() if any(sizes.values())]
    return Counter(min(sizes, key=lambda answer: (-sizes[answer], answer)) for sizes in answered)
