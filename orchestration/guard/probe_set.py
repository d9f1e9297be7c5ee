"""Label-free evaluation metrics, which compare the policy's answers with those of a baseline evaluation.

The baseline, called the anchor in the code, is normally the run's first evaluation. There are three exceptions:

- If a resume changes the evaluation prompts, the first evaluation on the new prompts becomes the baseline.
- If too few completions contain an answer, for example because they hit the length limit, the first evaluation with
  enough answers becomes the baseline.
- If the run began with greedy evaluations, the first evaluation that samples becomes the baseline.

Each evaluation appends its answers to `probe.jsonl`. After a resume or a rollback, the baseline is read from that file
instead of being generated again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

import numpy as np

from quorum.migration import HEALTH, has_greedy_baseline, migrated_baseline
from quorum.stats import fraction_standard_error
from quorum.types import Outcome, Tally
from quorum.voting.answers.sql_execution import split_order
from quorum.voting.ineligible import majority_cluster
from quorum.voting.similarity import support

from ..monitoring.vote_metrics import modal_answers
from ..records.evaluation_identity import incomparable_attempts
from ..records.jsonl import append_rows, current_rows, stream_rows, supersession_fields
from ..records.run_reader import METRICS_FILE

FILE_NAME = "probe.jsonl"
MIN_ANSWER_VOTES, SMALL_GROUP_SIZE = 2, 4
"""Thresholds that exclude accidental answers from the record of what the model answered in its first evaluation.

An answer is recorded if at least MIN_ANSWER_VOTES completions gave it. If at most SMALL_GROUP_SIZE of a prompt's
completions have an answer, all of their answers are recorded.
"""
MIN_ANSWERED_FRACTION = 0.5
"""The fraction of completions that must contain an answer for an evaluation to become the baseline.

The baseline is the evaluation that all later ones are compared with.
"""
NUM_BOOTSTRAP_SAMPLES = 100
"""The number of bootstrap samples for the standard deviation of the label-free accuracy estimate (eval/health).

With 100 samples, the standard deviation has a relative error of about 7%.
"""
Answers = Mapping[str, frozenset[str]]
"""Maps a prompt ID to a set of answer texts."""


@dataclass(frozen=True, slots=True)
class Answered:
    """The answers of one evaluation, stored for comparison with later evaluations."""

    majorities: Answers = field(default_factory=dict)
    """Maps each prompt ID to the equivalent forms of its majority answer, such as "0.5" and "1/2".

    Prompts without a majority are omitted.
    """
    given: Answers = field(default_factory=dict)
    """Maps each prompt ID to all spellings of the answers that its completions gave.

    An answer from only one completion is left out, unless very few completions gave an answer (see SMALL_GROUP_SIZE).
    Prompts without an answer are omitted. The mapping is empty for a greedy evaluation, which does not show the range
    of answers that the model can give.
    """
    share: float = 1.0
    """The fraction of all completions that have an answer."""


def answered(tallies: Sequence[Tally], prompt_ids: Sequence[str], *, is_greedy: bool = False) -> Answered:
    """Collect an evaluation's answers by prompt. `tallies` holds the vote counts of each prompt in `prompt_ids`.

    If `is_greedy` is true, or a prompt has only one completion, only the majority answer is kept. Such sampling does
    not show the range of answers that the model can give.
    """
    given = {}
    for name, tally in zip(prompt_ids, tallies, strict=True):
        if any(tally.sizes) and len(tally.answers) > 1 and not is_greedy:
            least = MIN_ANSWER_VOTES if sum(tally.sizes) > SMALL_GROUP_SIZE else 1
            given[name] = _texts(tally, [number for number, size in enumerate(tally.sizes) if size >= least])
    num_answers = sum(sum(tally.sizes) for tally in tallies)
    share = num_answers / max(1, sum(len(tally.answers) for tally in tallies))
    return Answered(majorities(tallies, prompt_ids), given, share)


def majorities(tallies: Sequence[Tally], prompt_ids: Sequence[str]) -> dict[str, frozenset[str]]:
    """Map each prompt ID to the equivalent forms of its majority answer, such as "0.5" and "1/2".

    `tallies` holds the vote counts of each prompt in `prompt_ids`. Prompts without a majority are omitted.
    """
    found = {name: majority_texts(tally) for name, tally in zip(prompt_ids, tallies, strict=True)}
    return {name: texts for name, texts in found.items() if texts}


def majority_texts(tally: Tally) -> frozenset[str]:
    """Return the equivalent forms of a prompt's majority answer, such as {"0.5", "1/2"}, from its vote counts.

    The set is empty if there is a tie or no answer, or if ineligible answers block the most common one.
    """
    winner = majority_cluster(tally.sizes, tally.representatives, tally.ineligible)
    return frozenset() if winner is None else _texts(tally, [winner])


def _texts(tally: Tally, clusters: Sequence[int]) -> frozenset[str]:
    pairs = zip(tally.answers, tally.cluster, strict=True)
    return frozenset(split_order(answer)[0] for answer, number in pairs if number in clusters and answer is not None)


def matching_fraction(answers: Answers, others: Answers) -> float | None:
    """Return the fraction of prompts that have the same majority answer in two evaluations.

    Both arguments map a prompt ID to the spellings of its majority answer. Only the prompts in `others` are counted. A
    prompt that is missing from `answers` is a mismatch, so a policy that stops answering gets 0. The result is None if
    `others` is empty.

    Example:
        >>> matching_fraction({"a": frozenset({"7"})}, {"a": frozenset({"7", "7.0"}), "b": frozenset({"8"})})
        0.5
    """
    if not others:
        return None
    return sum(bool(texts & answers.get(name, frozenset())) for name, texts in others.items()) / len(others)


def consistency(tallies: Sequence[Tally], others: Sequence[Tally]) -> float | None:
    """Return the fraction of prompts that get the same majority answer in two sets of votes.

    `tallies` and `others` hold the vote counts of the same prompts in the same order, for example sampled at two
    temperatures. Only prompts with a majority answer in `others` count. The result is None if there are none.
    """
    names = [str(index) for index in range(len(tallies))]
    return matching_fraction(majorities(tallies, names), majorities(others, names))


def probe_metrics(
    tallies: Sequence[Tally], prompt_ids: Sequence[str], anchor: Answered, before: Answers
) -> dict[str, float]:
    """Compute the label-free eval/* metrics of one evaluation. Metrics that cannot be computed are omitted.

    Args:
        tallies: the vote counts of each evaluation prompt.
        prompt_ids: the ID of each prompt, in the same order.
        anchor: the answers of the baseline, normally the run's first evaluation. Empty if there is none yet.
        before: the majority answers of the previous evaluation. Empty for the first evaluation.
    """
    if not tallies:
        return {}
    outcomes = [outcome for tally in tallies for outcome in tally.outcomes]
    modal = modal_answers(tallies, prompt_ids)
    leads = []
    for tally in tallies:
        first, second = sorted((*support(tally, tally.sizes), 0, 0), reverse=True)[:2]
        leads.append((first / len(tally.answers), (first - second) / len(tally.answers)))
    values = {
        "eval/agreement_mean": sum(agreement for agreement, _ in leads) / len(tallies),
        "eval/margin_mean": sum(margin for _, margin in leads) / len(tallies),
        "eval/abstain_share": sum(outcome is not Outcome.ANSWERED for outcome in outcomes) / len(outcomes),
        "eval/distinct_answers": float(len(modal)),
    }
    if modal:
        values["eval/modal_answer_share"] = max(modal.values()) / sum(modal.values())
    now = majorities(tallies, prompt_ids)
    agreement, unchanged = matching_fraction(now, anchor.majorities), matching_fraction(now, before)
    if agreement is not None:
        values |= {"eval/anchor_agreement": agreement} | _support_metrics(tallies, prompt_ids, anchor.given)
    if unchanged is not None:
        values["eval/label_flip_share"] = 1.0 - unchanged
    return values


def _support_metrics(tallies: Sequence[Tally], prompt_ids: Sequence[str], given: Answers) -> dict[str, float]:
    """Estimate accuracy without labels, from how often a majority answer also occurred in the first evaluation.

    `tallies` holds each prompt's current vote counts. `given` holds the first evaluation's answers by prompt ID. The
    result has eval/health and eval/supported_share, each with its standard deviation.
    """
    known = [(tally, given[name]) for name, tally in zip(prompt_ids, tallies, strict=True) if name in given]
    if not known:
        return {}
    decided = [(tally, bool(texts & answers)) for tally, answers in known if (texts := majority_texts(tally))]
    health = sum(is_supported * max(tally.sizes) / len(tally.answers) for tally, is_supported in decided)
    values = {
        "eval/health": health / len(known),
        "eval/health_noise": _health_noise(known),
        "eval/health_completions": float(len(tallies[0].answers)),
    }
    # With partial credit, a new but similar answer is no sign of a collapse.
    if decided and not any(tally.similarities for tally in tallies):
        count = sum(is_supported for _, is_supported in decided)
        values["eval/supported_share"] = count / len(decided)
        values["eval/supported_noise"] = fraction_standard_error(count, len(decided))
    return values


def _health_noise(known: Sequence[tuple[Tally, frozenset[str]]]) -> float:
    """Bootstrap the standard deviation of the label-free accuracy estimate (eval/health).

    `known` holds, for each prompt, its current vote counts and the answers that it got in the first evaluation.
    """
    generator, health = np.random.default_rng(0), np.zeros(NUM_BOOTSTRAP_SAMPLES)
    for tally, answers in known:
        if not tally.sizes:
            continue
        number, is_given = len(tally.answers), [bool(_texts(tally, [i]) & answers) for i in range(len(tally.sizes))]
        # The last entry stands for the completions without an answer.
        shares = np.array([*tally.sizes, number - sum(tally.sizes)]) / number
        sizes = generator.multinomial(number, shares, NUM_BOOTSTRAP_SAMPLES)[:, :-1]
        largest = sizes.max(axis=1)
        is_majority = (sizes == largest[:, None]).sum(axis=1) == 1
        health += is_majority * np.array(is_given)[sizes.argmax(axis=1)] * largest / number
    return float(health.std() / len(known))


class EvaluationAnswerLog:
    """Stores each evaluation's answers in `probe.jsonl`, so that later evaluations can be compared with them.

    The baseline (normally the first evaluation) and the latest evaluation are cached in memory. Evaluations that
    were generated or graded in another way are ignored.
    """

    def __init__(self, run_path: Path, *, is_greedy: bool = False) -> None:
        """Open the evaluation answers that are saved in a run directory.

        `is_greedy` says that the run measures accuracy with greedy or nearly greedy decoding. If such answers
        are the saved baseline for comparison, the next sampled evaluation replaces them.
        """
        self._path, self._outdated_attempts = run_path / FILE_NAME, incomparable_attempts(run_path)
        self._is_greedy = is_greedy or has_greedy_baseline(stream_rows(run_path / METRICS_FILE, HEALTH))
        self._anchor: Answered | None = None
        # The step and the majority answers of the latest evaluation.
        self._last: tuple[int, Answers] | None = None

    def anchor(self) -> Answered:
        """Return the answers of the baseline, the evaluation that later evaluations are compared with.

        The baseline is the first evaluation in which at least MIN_ANSWERED_FRACTION of the completions contain an
        answer. Until there is such an evaluation, the run's first evaluation is used. Before any evaluation, the result
        is empty.
        """
        if self._anchor is None:
            self._read(0)
        return self._anchor or Answered()

    def before(self, step: int) -> Answers:
        """Return the majority answers of the last evaluation before `step`, or an empty mapping if there is none."""
        if self._last is None or self._last[0] >= step:
            self._read(step)
        return self._last[1] if self._last is not None else {}

    def write(self, step: int, branch: int, incarnation: int, found: Answered) -> None:
        """Append the answers (`found`) of the evaluation at `step` to the file. Raise `StorageError` on failure.

        `branch` is the number of rollbacks so far, and `incarnation` is the number of restarts, including rollbacks.
        """
        row = {"step": step, "branch": branch, "incarnation": incarnation, "answers": _as_lists(found.majorities)}
        anchor = self.anchor()
        is_first_sampled = found.given and anchor.majorities and not anchor.given
        if anchor == Answered() or is_first_sampled or anchor.share < MIN_ANSWERED_FRACTION <= found.share:
            self._anchor = found
            # Only the baseline needs these fields.
            row |= {"given": _as_lists(found.given), "share": found.share, "is_sampled": bool(found.given)}
        append_rows(self._path, [row])
        self._last = step, found.majorities

    def _read(self, step: int) -> None:
        """Load the stored answers of two evaluations from `probe.jsonl`, without holding the whole file in memory.

        One is the baseline, normally the run's first evaluation. The other is the last evaluation before `step`.
        """
        places, anchor = [], None
        for number, row in enumerate(stream_rows(self._path)):
            if row["incarnation"] not in self._outdated_attempts:
                if anchor is None or "given" in row:
                    anchor = row
                places.append(supersession_fields(row) | {"number": number})
        if anchor is not None:
            anchor = migrated_baseline(anchor, is_greedy=self._is_greedy)
            given = _as_sets(anchor["given"]) if anchor["is_sampled"] else {}
            self._anchor = Answered(_as_sets(anchor["answers"]), given, anchor["share"])
        earlier = [rows[-1] for at, rows in current_rows(places).items() if at < step]
        self._last = None
        if earlier:
            row = next(islice(stream_rows(self._path), earlier[-1]["number"], None))
            self._last = row["step"], _as_sets(row["answers"])


def _as_lists(answers: Answers) -> dict[str, list[str]]:
    return {name: sorted(texts) for name, texts in answers.items()}


def _as_sets(answers: Mapping[str, Sequence[str]]) -> dict[str, frozenset[str]]:
    return {name: frozenset(texts) for name, texts in answers.items()}
