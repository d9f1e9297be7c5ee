"""Scores prompts, training steps and evaluations against ground truth.

Evaluations get mean accuracy (avg@n), majority-vote accuracy (maj@n) and pass@k, each with a 95% interval.
docs/reference/metrics.md defines each value.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from quorum.data.ground_truth.references import References
from quorum.stats import mean_interval, omitted_sources, paired_difference
from quorum.text.questions import question_of_row
from quorum.types import Outcome, Role
from quorum.utils.terminal import counted

from ...records.group_table import read_file, row_groups
from ..source_metrics import source_metrics
from ..vote_metrics import majority_of, tied_chances
from .grader import Grader

_COLUMNS = [
    *("group_id", "prompt_id", "data_source", "answers", "cluster", "sizes", "representatives", "pseudo_label"),
    *("outcomes", "ineligible", "rewards", "loss_weight", "prompt_text", "question_hash", "completions.token_ids"),
]
PROMPTS_PER_PART = 64
"""The prompts that `score_in_parts` grades together. A waiting evaluation is delayed by at most one part."""


@dataclass(frozen=True, slots=True)
class PromptScore:
    """The result of grading one prompt's completions as correct or wrong against its ground-truth answer."""

    group_id: int
    prompt_id: str
    data_source: str
    reference: str
    correct: tuple[bool, ...]
    """Whether each completion is correct. A completion without an answer counts as wrong.

    Generation can be stopped early once a vote is decided. Completions that were stopped for that reason are omitted.
    """
    majority_answer: str | None
    """The most common answer, or None if there is no answer, a tie, or ineligible answers block it."""
    majority_correct: bool
    majority_ratio: float
    """The fraction of all completions that gave the most common answer."""
    label: str | None
    """The answer that the vote selected as this prompt's pseudo-label in training, or None if it selected none."""
    label_correct: bool
    rewards: tuple[float, ...] | None
    """The reward of each completion, or None if no rewards were computed for this prompt."""
    num_abstained: int
    num_tokens: int
    similarity: float | None = None
    """Partial credit: the mean similarity of the answers to the ground truth, from 0 to 1.

    It is None unless the answers are JSON records, tool calls or free text.
    """
    weight: float = 1.0
    """How much the prompt counts in a training step's means. It differs from 1 only with adaptive sampling."""
    question: str | None = None
    """A key that all copies of the prompt share. None means that the prompt has no copies."""
    tie_accuracy: float = 0.0
    """The chance that a random choice among the tied answers is correct. It is 0 without a tie."""

    @property
    def majority_accuracy(self) -> float:
        """The expected accuracy of the majority answer if ties are decided at random (maj@n)."""
        return 1.0 if self.majority_correct else self.tie_accuracy

    @property
    def accuracy(self) -> float:
        """The fraction of correct completions (avg@n)."""
        return sum(self.correct) / len(self.correct)


def score_rows(rows: pa.Table, references: References, grader: Grader) -> list[PromptScore]:
    """Score each prompt's completions against ground truth, and return the scores in row order.

    Each row of `rows` holds one prompt's stored completions. `references` supplies the ground-truth answers.

    A prompt is skipped if it has no usable ground truth, or if answers were not extracted from its completions.
    """
    token_ids = rows.column("completions").combine_chunks()
    entries = rows.drop_columns("completions").to_pylist()
    known = [(index, row) for index, row in enumerate(entries) if row["answers"] is not None]
    grader.unusable_prompts |= references.unreadable.intersection(row["prompt_id"] for _, row in known)
    known = [(index, row) for index, row in known if references.accepted(row["prompt_id"])]
    asked = [
        (
            row["prompt_id"],
            references.accepted(row["prompt_id"]),
            [*row["answers"], *tied_chances(row), majority_of(row), row["pseudo_label"]],
        )
        for _, row in known
    ]
    scores = []
    for (index, row), (name, accepted, answers), verdicts in zip(
        known, asked, grader.grade_prompts(asked), strict=True
    ):
        if verdicts is None:
            continue
        majority, label = answers[-2:]
        tied = zip(tied_chances(row).values(), verdicts[len(row["answers"]) : -2], strict=True)
        is_finished = [outcome != Outcome.STOPPED for outcome in row["outcomes"]]
        scores.append(
            PromptScore(
                group_id=row["group_id"],
                prompt_id=row["prompt_id"],
                data_source=row["data_source"],
                reference=accepted[0],
                correct=tuple(compress(verdicts, is_finished)),
                majority_answer=majority,
                majority_correct=verdicts[-2],
                majority_ratio=max(row["sizes"], default=0) / len(row["answers"]),
                label=label,
                label_correct=verdicts[-1],
                rewards=None if row["rewards"] is None else tuple(compress(row["rewards"], is_finished)),
                num_abstained=sum(cluster < 0 for cluster in compress(row["cluster"], is_finished)),
                num_tokens=sum(len(completion["token_ids"]) for completion in token_ids[index]),
                similarity=grader.similarity(name, accepted, [*compress(row["answers"], is_finished)]),
                weight=1.0 if row.get("loss_weight") is None else row["loss_weight"],
                question=question_of_row(row),
                tie_accuracy=math.fsum(chance for chance, is_correct in tied if is_correct),
            )
        )
    return scores


def read_scored(path: Path, references: References, grader: Grader) -> list[PromptScore]:
    """Read one step's completions from a Parquet file, and score them against ground truth.

    Raise DataError if the file cannot be read.
    """
    return score_rows(read_file(path, _COLUMNS), references, grader) if len(references) else []


def score_in_parts(path: Path, references: References, grader: Grader) -> Iterator[list[PromptScore]]:
    """Yield the scores of `read_scored` in small parts, so that the caller can do more urgent work between them."""
    if not len(references):
        return
    for rows in row_groups(path, _COLUMNS):
        for start in range(0, rows.num_rows, PROMPTS_PER_PART):
            part = rows.slice(start, PROMPTS_PER_PART)
            yield score_rows(part, references, grader)


# ---- Evaluations. The macro average gives each data source the same weight, except for `omitted_sources`.


def pass_at_k(num_completions: int, num_correct: int, k: int) -> float:
    """Return the unbiased estimate of the probability that at least one of k completions is correct.

    The formula is 1 - C(n - c, k) / C(n, k), from Chen et al., arXiv 2107.03374.

    Example:
        >>> pass_at_k(4, 1, 2)
        0.5
    """
    return 1.0 - math.comb(num_completions - num_correct, k) / math.comb(num_completions, k)


def _questions(scores: Sequence[PromptScore]) -> list[str]:
    return [score.question or str(index) for index, score in enumerate(scores)]


def _statistics(scores: Sequence[PromptScore]) -> dict[str, Any]:
    n, sources = min(len(score.correct) for score in scores), [score.data_source for score in scores]
    ks = [*(1 << bit for bit in range(n.bit_length()) if 1 << bit < n), n]
    average = [score.accuracy for score in scores]
    majority = [score.majority_accuracy for score in scores]
    passes = {str(k): [pass_at_k(len(score.correct), sum(score.correct), k) for score in scores] for k in ks}
    questions = _questions(scores)
    return {
        "num_prompts": len(set(questions)),
        "num_completions": n,
        "average_accuracy": mean_interval(average, sources, questions),
        "majority_accuracy": mean_interval(majority, sources, questions),
        "generation_verification_gap": paired_difference(majority, average, sources, questions),
        "pass_accuracy": {k: mean_interval(values, sources, questions) for k, values in passes.items()},
    }


def by_source(scores: Sequence[PromptScore]) -> dict[str, list[PromptScore]]:
    """Group the scores by data source, with the sources sorted by name."""
    found: dict[str, list[PromptScore]] = {name: [] for name in sorted({score.data_source for score in scores})}
    for score in scores:
        found[score.data_source].append(score)
    return found


def summarize(scores: Sequence[PromptScore]) -> dict[str, Any]:
    """Compute an evaluation's accuracy statistics from its graded prompts.

    Args:
        scores: the grading results of all prompts that have ground truth.

    Returns:
        An empty dict if `scores` is empty. Otherwise the dict holds:

        - The eval/* metrics, by name. With several data sources, they include the accuracies of each source.
        - `sources`: the statistics of each data source.
        - `macro`: the statistics averaged over the data sources, with the weights of `quorum.stats`.

        Each set of statistics has num_prompts, num_completions, average_accuracy, majority_accuracy, pass_accuracy
        (pass@k by k) and generation_verification_gap (majority accuracy minus average accuracy). The accuracies and
        the gap are (value, low, high) tuples, where low and high bound the 95% interval.
    """
    if not scores:
        return {}
    sources = by_source(scores)
    macro = _statistics(scores)
    each_source = {name: _statistics(source) for name, source in sources.items()}
    num_completions = sum(len(score.correct) for score in scores)
    omitted = omitted_sources([score.data_source for score in scores], _questions(scores))
    counted_sources = [own for name, own in sources.items() if name not in omitted]
    return {
        "eval/average_accuracy": macro["average_accuracy"].value,
        "eval/majority_accuracy": macro["majority_accuracy"].value,
        "eval/pass_accuracy": macro["pass_accuracy"][str(macro["num_completions"])].value,
        "eval/generation_verification_gap": macro["generation_verification_gap"].value,
        "eval/abstain_share": sum(score.num_abstained for score in scores) / num_completions,
        "eval/completion_tokens_mean": sum(score.num_tokens for score in scores) / num_completions,
        "eval/num_prompts": macro["num_prompts"],
        **_similarity_metric("eval/reference_similarity", counted_sources),
        **source_metrics(each_source),
        "macro": macro,
        "sources": each_source,
    }


def add_greedy_scores(result: dict[str, Any], prompts: Sequence[dict[str, Any]], greedy: Sequence[PromptScore]) -> None:
    """Add the accuracy of an evaluation's greedy completions to the evaluation's other results, in place.

    Args:
        result: the evaluation's row for `audit/eval.jsonl`, as `summarize` returned it.
        prompts: the evaluation's rows for `audit/prompts.jsonl`.
        greedy: the grading results of the greedy completions, one per prompt.
    """
    known = [score for score in greedy if score.data_source in result.get("sources", ())]
    if not known:
        return
    parts = [(result["sources"][name], own) for name, own in by_source(known).items()]
    for figures, own in [*parts, (result["macro"], known)]:
        figures["greedy_accuracy"] = mean_interval(
            [one.accuracy for one in own], [one.data_source for one in own], _questions(own)
        )
    result["eval/greedy_accuracy"] = result["macro"]["greedy_accuracy"].value
    result |= source_metrics(result["sources"])
    by_group = {score.group_id: score for score in greedy}
    for row in prompts:
        if (score := by_group.get(row["group_id"])) is not None:
            row |= {"greedy_answer": score.majority_answer, "greedy_correct": score.correct[0]}


def figures_by_source(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return an evaluation's accuracy statistics, keyed by the name of the data source.

    `row` is the result of `summarize`. With several data sources, an extra entry holds the average over the sources.
    """
    return {**row["sources"], **({"macro average": row["macro"]} if len(row["sources"]) > 1 else {})}


def score_table(row: Mapping[str, Any]) -> str:
    """Format an evaluation result as a text table with one line per data source, in percent with 95% intervals.

    Args:
        row: a row of `audit/eval.jsonl`, or the result of `summarize`.
    """
    if "sources" not in row:
        return "Accuracy is unknown because no prompt has a ground-truth answer."
    named = figures_by_source(row)
    width = max(len(name) for name in [*named, "data source"])
    lines: list[str] = []
    for name, figures in named.items():
        n = figures["num_completions"]
        shown = {f"avg@{n}": figures["average_accuracy"], f"maj@{n}": figures["majority_accuracy"]}
        shown |= {f"pass@{k}": interval for k, interval in figures["pass_accuracy"].items() if k != "1"}
        if not lines:
            lines.append(f"{'data source':{width}}  prompts  " + "  ".join(f"{title:^18}" for title in shown))
        cells = (f"{100 * v:5.1f} [{100 * low:4.1f}, {100 * high:4.1f}]" for v, low, high in shown.values())
        lines.append(f"{name:{width}}  {figures['num_prompts']:7,}  " + "  ".join(f"{cell:18}" for cell in cells))
    if (similarity := row.get("eval/reference_similarity")) is not None:
        lines.append(f"Mean similarity to the ground truth, which gives partial credit: {similarity:.1%}")
    return "\n".join(line.rstrip() for line in [*lines, *left_out_notes(row.get("num_unusable_references", 0))])


def left_out_notes(count: int) -> list[str]:
    """Return a note for the user that `count` prompts were not scored because their ground truth is unusable.

    The list holds that one sentence, or nothing if `count` is 0.
    """
    why = "such as a solution without a final answer, a malformed record, an unknown class or a failing query"
    prompts = counted(count, "prompt")
    return [f"The accuracy leaves out {prompts} with unusable ground truth, {why}."] if count else []


# ---- Training steps, and accuracy as a function of agreement

# Multiplying by 0.05 would round badly: 3 * 0.05 is slightly above 0.15, which 3 of 20 votes would not reach.
THRESHOLDS = tuple(index / 20 for index in range(21))
"""The agreement thresholds 0, 0.05, ..., 1. Agreement is the fraction of completions with the most common answer.

For each threshold, accuracy is reported on the prompts that reach it.
"""
REWARD_TOLERANCE = 1e-6
"""Rewards are float32, so differences below this tolerance are ignored."""
PASS_RATE_BINS = {
    "audit/pass_rate_share_zero": "none correct",
    "audit/pass_rate_share_first_quarter": "up to 25%",
    "audit/pass_rate_share_second_quarter": "up to 50%",
    "audit/pass_rate_share_third_quarter": "up to 75%",
    "audit/pass_rate_share_last_quarter": "under 100%",
    "audit/pass_rate_share_one": "all correct",
}
"""The bins of the pass-rate histogram. Each key is a bin's metric name, and the value is its caption in the report.

A prompt's pass rate is the fraction of its completions that are correct. The bins do not overlap: "up to 50%" means
above 25% and at most 50%.
"""


def favored_by_reward(rewards: Sequence[float]) -> list[bool]:
    """Return, for each completion of a prompt, whether its reward is above the mean reward for that prompt.

    If all rewards are equal, none is above the mean, so they are compared with 0.5 instead. With rewards of only 0 and
    1, the result is therefore always True for 1 and False for 0.

    Example:
        >>> favored_by_reward([1, 0, 0]), favored_by_reward([0.5, 0.5, 0.25, 0.25]), favored_by_reward([1, 1])
        ([True, False, False], [True, True, False, False], [True, True])
    """
    if not rewards:
        return []
    all_equal = max(rewards) - min(rewards) <= REWARD_TOLERANCE
    level = 0.5 if all_equal else math.fsum(rewards) / len(rewards) + REWARD_TOLERANCE
    return [reward > level for reward in rewards]


def reward_matches_correctness(score: PromptScore) -> list[bool]:
    """Return, for each completion, whether its reward agrees with the ground truth.

    The two agree if a correct completion has a high reward, or a wrong completion has a low one. A reward is high if it
    is above the prompt's mean reward (see `favored_by_reward`). The result is empty if the prompt has no rewards.
    """
    favored = favored_by_reward(score.rewards or ())
    return [is_favored == ok for is_favored, ok in zip(favored, score.correct, strict=True)] if favored else []


def label_metrics(scores: Sequence[PromptScore]) -> dict[str, float | None]:
    """Compute the audit/* metrics of one training step, which compare its labels and rewards with ground truth.

    Args:
        scores: the scores of the step's prompts that have ground truth, including those not trained on.

    Returns:
        The metrics by name, or an empty dict if `scores` is empty. A value is None if no prompt qualifies for it, for
        example label accuracy in a step without pseudo-labels.
    """
    if not scores:
        return {}
    labelled = [score for score in scores if score.label is not None]
    average = _weighted_mean((score, score.accuracy) for score in scores) or 0.0
    majority = _weighted_mean((score, score.majority_accuracy) for score in scores) or 0.0
    bins = [(score, 5 if all(score.correct) else math.ceil(4 * score.accuracy)) for score in scores]
    return {
        "audit/label_accuracy": _weighted_mean((score, score.label_correct) for score in labelled),
        "audit/reward_accuracy": _weighted_mean(
            (score, is_right) for score in scores for is_right in reward_matches_correctness(score)
        ),
        "audit/lucky_hit_share": _weighted_mean(
            (score, is_right)
            for score in labelled
            if not score.label_correct
            for is_right in reward_matches_correctness(score)
        ),
        "audit/average_accuracy": average,
        "audit/majority_accuracy": majority,
        "audit/generation_verification_gap": majority - average,
        **{
            name: _weighted_mean((score, own == number) for score, own in bins)
            for number, name in enumerate(PASS_RATE_BINS)
        },
        "audit/num_labels": float(len(labelled)),
        "audit/num_references": float(len(scores)),
        **_similarity_metric("audit/reference_similarity", [scores]),
    }


def _similarity_metric(name: str, sources: Iterable[Sequence[PromptScore]]) -> dict[str, float | None]:
    # Every data source has equal weight, whatever its number of prompts.
    means = [_mean([score.similarity for score in source if score.similarity is not None]) for source in sources]
    known = [mean for mean in means if mean is not None]
    return {name: _mean(known)} if known else {}


def _mean(flags: Sequence[float]) -> float | None:
    return sum(flags) / len(flags) if flags else None


def _weighted_mean(values: Iterable[tuple[PromptScore, float]]) -> float | None:
    """Return the mean of the values, each weighted by its prompt's weight, or None if there are no values.

    If all weights are 0, the values count equally.
    """
    pairs = [(score.weight, value) for score, value in values]
    total = sum(weight for weight, _ in pairs)
    return sum(weight * value for weight, value in pairs) / total if total else _mean([value for _, value in pairs])


class PromptHistory:
    """Remembers at which steps each prompt's majority answer was correct, to detect when it turns right or wrong."""

    def __init__(self, rows: Iterable[Mapping[str, Any]] = ()) -> None:
        """Create a history. To continue an existing one, pass the rows of the run's `audit/prompts.jsonl`."""
        # Each prompt's results in step order, by (role, prompt ID). A result is encoded as `2 * step + is_correct`.
        self._occurrences: dict[tuple[str, str], array[int]] = {}
        for row in rows:
            self._record_occurrence(row["role"], row["prompt_id"], row["step"], row["is_correct"])

    def _record_occurrence(self, role: str, prompt_id: str, step: int, is_correct: bool) -> str | None:
        """Record whether a prompt's majority answer was correct at `step`, and compare that with its previous result.

        Return "gained" if the answer became correct, "lost" if it became wrong, and None otherwise.
        """
        occurrences = self._occurrences.setdefault((role, prompt_id), array("q"))
        while occurrences and occurrences[-1] >> 1 >= step:  # The step is repeated after a resume or a rollback.
            occurrences.pop()
        has_changed = bool(occurrences) and (occurrences[-1] & 1) != is_correct
        occurrences.append(2 * step + is_correct)
        return ("gained" if is_correct else "lost") if has_changed else None

    def add(self, place: Mapping[str, int], role: Role, scores: Sequence[PromptScore]) -> list[dict[str, Any]]:
        """Record the scores of one training step or evaluation, and return their rows for `audit/prompts.jsonl`.

        Args:
            place: the `step`, `branch` (rollback number) and `incarnation` (attempt number) of the completions.
            role: whether the completions come from training or from an evaluation.
            scores: the scores of each prompt.
        """
        return [
            {
                **place,
                "role": role.value,
                "group_id": score.group_id,
                "prompt_id": score.prompt_id,
                "data_source": score.data_source,
                "reference": score.reference,
                "answer": score.majority_answer,
                "is_correct": score.majority_correct,
                "majority_accuracy": score.majority_accuracy,
                "average_accuracy": score.accuracy,
                "majority_ratio": score.majority_ratio,
                "change": self._record_occurrence(role.value, score.prompt_id, place["step"], score.majority_correct),
            }
            for score in scores
        ]


def threshold_row(scores: Sequence[PromptScore]) -> dict[str, Any]:
    """Build one step's row of `audit/thresholds.jsonl`, which shows whether higher agreement means higher accuracy.

    The row holds the result of `threshold_curve` for all prompts together. Its `sources` field holds that result for
    each data source. The row is empty if `scores` is empty.
    """
    if not scores:
        return {}
    return threshold_curve(scores) | {
        "sources": {name: threshold_curve(own) for name, own in by_source(scores).items()}
    }


def threshold_curve(scores: Sequence[PromptScore]) -> dict[str, Any]:
    """For each agreement threshold, compute the accuracy on the prompts whose vote reaches that threshold.

    This is the curve in figure 9 of arXiv 2505.21444v1.

    Returns:
        A dict with `num_prompts` and these lists, each with one entry per threshold:

        - `threshold`: the minimum fraction of completions that give the most common answer.
        - `kept_share`: the fraction of prompts that reach the threshold.
        - `majority_accuracy` and `average_accuracy`: the accuracies on those prompts, or None if there are none.
    """
    kept = [[score for score in scores if score.majority_ratio >= threshold] for threshold in THRESHOLDS]
    return {
        "num_prompts": len(scores),
        "threshold": list(THRESHOLDS),
        "kept_share": [_weighted_mean((one, one.majority_ratio >= least) for one in scores) for least in THRESHOLDS],
        "majority_accuracy": [_weighted_mean((score, score.majority_accuracy) for score in held) for held in kept],
        "average_accuracy": [_weighted_mean((score, score.accuracy) for score in held) for held in kept],
    }


def pooled(curves: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Merge several curves of accuracy against agreement into one, as if all their prompts had been graded together.

    The inputs and the result have the format that `threshold_curve` returns.
    """
    sizes = np.array([curve["num_prompts"] for curve in curves])
    kept = sizes[:, None] * np.array([curve["kept_share"] for curve in curves])
    result = {
        "num_prompts": int(sizes.sum()),
        "threshold": list(THRESHOLDS),
        "kept_share": (kept.sum(axis=0) / sizes.sum()).tolist(),
    }
    for name in ("majority_accuracy", "average_accuracy"):
        sums = np.nansum(kept * np.array([curve[name] for curve in curves], np.float64), axis=0)  # None becomes NaN
        result[name] = [total / count if count else None for total, count in zip(sums, kept.sum(axis=0), strict=True)]
    return result
