"""Chooses which completions of a group are trained on.

The other completions only vote. This module also decides when the pseudo-label is certain, so that their generation can
stop early.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from quorum.configs.schema import Plugin, VotingSection
from quorum.configs.voting_sections import TrainSubsetSection
from quorum.errors import ConfigError
from quorum.types import Outcome, Tally

from ..choices import label_of
from ..election import lot
from ..equivalence import EQUIVALENCES, Equivalence, make_equivalence
from ..extract import BoundExtractor
from ..ineligible import count_ineligible, is_blocked
from ..rules import make_rule
from ..tally import Finished, ineligible_of_finished, read_answers, votable_choices
from ..workers.job_runner import Steps


def choose_trained(tally: Tally, section: TrainSubsetSection) -> NDArray[np.bool_]:
    """Return a mask that says which of a group's k completions are trained on.

    `section.num_completions` completions are chosen. Depending on `section.choose`, they are the first ones, a random
    sample or a sample stratified by answer. Stratified sampling gives each answer a quota in proportion to its
    frequency, and treats "no answer" as one more answer.

    Completions whose generation was stopped early are never chosen. If `section.entropy_iqr` is set, chosen completions
    with unusually low entropy are then removed.
    """
    chosen = np.zeros(len(tally.cluster), dtype=np.bool_)
    whole = [index for index, outcome in enumerate(tally.outcomes) if outcome is not Outcome.STOPPED]
    drawn = _selection_order(tally.group_id, whole, section)
    wanted = len(whole) if section.num_completions is None else min(section.num_completions, len(whole))
    if section.choose != "stratified" or wanted == len(whole):
        chosen[drawn[:wanted]] = True
    else:
        strata: dict[int, list[int]] = defaultdict(list)
        for index in drawn:
            strata[tally.cluster[index]].append(index)
        sizes = {number: len(members) for number, members in strata.items()}
        for number, quota in _quotas(tally, sizes, wanted).items():
            chosen[strata[number][:quota]] = True
    return chosen if section.entropy_iqr is None else chosen & ~low_entropy_outliers(tally, section.entropy_iqr)


def low_entropy_outliers(tally: Tally, reach: float) -> NDArray[np.bool_]:
    """Return a mask of the completions whose mean token entropy is unusually low for their group.

    The cutoff is `Q1 - reach * (Q3 - Q1)`, as in M-GRPO (arXiv 2512.13070). Q1 and Q3 are the linearly interpolated
    quartiles of the entropies, excluding completions that were stopped early. The mask is all False if the learner has
    not computed entropies for the group.
    """
    whole = np.asarray([outcome is not Outcome.STOPPED for outcome in tally.outcomes], dtype=np.bool_)
    if not tally.entropies or not whole.any():
        return np.zeros(len(tally.cluster), dtype=np.bool_)
    entropies = np.asarray(tally.entropies, dtype=np.float64)
    low, high = np.percentile(entropies[whole], [25, 75])
    return np.asarray(whole & (entropies < low - reach * (high - low)), dtype=np.bool_)


def vote_only_indices(group_id: int, k: int, section: TrainSubsetSection) -> tuple[int, ...]:
    """Return the indices of the completions that vote but are not trained on. They are known before generation.

    Raises:
        ValueError: `section.choose` is "stratified". The indices then depend on the answers and are not known yet.

    Example:
        >>> vote_only_indices(5, 4, TrainSubsetSection(num_completions=2))
        (2, 3)
    """
    if section.choose == "stratified":
        raise ValueError(
            "Cannot tell before generation which completions will only vote and can be stopped early. The setting "
            "voting.train.choose=stratified picks the completions to train on by their answers. Set "
            "voting.train.choose to 'first' or 'random'."
        )
    wanted = k if section.num_completions is None else section.num_completions
    return tuple(sorted(_selection_order(group_id, range(k), section)[wanted:]))


def _selection_order(group_id: int, indices: Sequence[int], section: TrainSubsetSection) -> Sequence[int]:
    """Return completion indices in the order in which they are picked for training.

    With `choose="first"` the order is unchanged. Otherwise it is a seeded random order.
    """
    if section.choose == "first":
        return indices
    return sorted(indices, key=lambda index: lot(section.seed, group_id, index))


def _quotas(tally: Tally, sizes: dict[int, int], wanted: int) -> dict[int, int]:
    """Split `wanted` training slots among a prompt's distinct answers, in proportion to how often each was given.

    `sizes` maps each answer's index to its number of completions, and the result maps it to its number of slots.
    Rounding uses the largest remainder method. Ties go to the more frequent answer, then to "no answer", then to the
    answer that sorts first.
    """
    k = sum(sizes.values())
    quotas = {number: size * wanted // k for number, size in sizes.items()}
    by_remainder = sorted(
        sizes,
        key=lambda number: (
            -(sizes[number] * wanted % k),
            -sizes[number],
            number >= 0,
            "" if number < 0 else tally.representatives[number],
        ),
    )
    for number in by_remainder[: wanted - sum(quotas.values())]:
        quotas[number] += 1
    return quotas


# ---- Early stopping of vote-only completions
#
# Stopping must change neither the label nor any reward that is trained on. This can be guaranteed only if the
# equivalence compares keys alone. With other equivalences, a later answer could merge two clusters (50% links 0.5 and
# 50) and so change the winner or its members.


def stop_problems(section: VotingSection) -> list[str]:
    """Return an error message for each reason why the vote rule or equivalence cannot work with early stopping.

    Early stopping (`rollout.stop_decided`) ends generation once a prompt's pseudo-label is certain.
    `VotingSection.problems` reports its conflicts with the other voting settings.
    """
    problems: list[str] = []
    try:
        rule, options = make_rule(section.rule)
        equivalence = make_equivalence(section.equivalence)
    except ConfigError as error:
        return list(error.problems)
    if rule.decided(options) is None:
        problems.append(
            f"rollout.stop_decided: voting.rule={_describe_plugin(section.rule)} does not support early stopping, "
            "because every vote can affect its result. Use a rule that does, such as voting.rule=majority, or set "
            "rollout.stop_decided=false."
        )
    if not equivalence.is_by_key:
        able = sorted(name for name, entry in EQUIVALENCES.items() if getattr(entry.target, "is_by_key", False))
        problems.append(
            f"rollout.stop_decided: voting.equivalence={section.equivalence.name} does not support early stopping, "
            f"because a later answer could merge two clusters and change the winner. Use {' or '.join(able)}, or set "
            "rollout.stop_decided=false."
        )
    return problems


def is_decided(
    finished: Sequence[Finished],
    num_completions: int,
    section: VotingSection,
    extract: BoundExtractor,
    equivalence: Equivalence,
    choices: Mapping[str, str] | None = None,
) -> Steps[bool]:
    """Return whether the finished completions already determine the pseudo-label of their group.

    `num_completions` is the size of the whole group. Aborted completions count as unfinished. The order of `finished`
    does not matter, and a True result stays True as more completions finish. The settings must support early stopping
    (see `stop_problems`).

    If an answer's extraction failed or timed out, the result is False until all completions have finished. The final
    vote repeats the extraction, which might then succeed and change the winner. The result is also False while
    the unfinished completions could still block the winner with ineligible answers.

    `choices` holds the prompt's choices by label. The vote merges a choice's names, so such a prompt is decided early
    only if each distinct answer is the label of another choice.
    """
    whole = [completion for completion in finished if completion.finish_reason != "abort"]
    remaining = num_completions - len(whole)
    if remaining >= len(whole) and remaining:
        return False
    choices = votable_choices(choices or {}, extract, equivalence)
    answers, outcomes, ineligible = yield from read_answers(whole, extract, section.truncated, choices)
    if remaining and (Outcome.TIMED_OUT in outcomes or Outcome.ERROR in outcomes):
        return False
    normalize = str if extract.is_canonical else equivalence.key
    counts = Counter(key for answer in answers if answer is not None and (key := normalize(answer)) is not None)
    if remaining and choices and not _are_distinct_labels(counts, choices):
        return False
    if remaining and counts:
        given = ineligible_of_finished(whole, ineligible).values()
        against = count_ineligible(answer and (normalize(answer) or None) for answer in given)
        # Giving all unfinished completions to a rival has the same effect as taking as many votes from the leader.
        (leader, most), *others = counts.most_common()
        if is_blocked([0], [most - remaining, *(n for _, n in others)], [leader, *(key for key, _ in others)], against):
            return False
    rule, options = make_rule(section.rule)
    decided = rule.decided(options)
    assert decided is not None
    return decided(list(counts.values()), remaining)


def _are_distinct_labels(answers: Collection[str], choices: Mapping[str, str]) -> bool:
    labels = {label_of(answer, choices) for answer in answers} - {None}
    return len(labels) == len(answers)


def _describe_plugin(plugin: Plugin) -> str:
    options = ", ".join(f"{key}={value}" for key, value in plugin.options.items())
    return f"{plugin.name} with {options}" if options else plugin.name
