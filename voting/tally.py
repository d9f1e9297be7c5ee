"""Extracts the answers from a prompt's completions, merges equivalent ones into clusters and counts them.

The result is called a tally. The main functions are generators. They yield a request (`Ask`) for any job that needs a
worker process. `job_runner.Asker` runs the job and sends back its result.

A completion agrees with a label exactly when its answer and the label are in the same cluster.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations
from math import comb
from typing import Literal, NamedTuple

from quorum.text.choice_sets import with_standard_labels
from quorum.types import Completion, FinishReason, Outcome, RevealedLabel, RolloutGroup, Tally

from .answers.kinds import is_literal
from .answers.wording import layout_free_key
from .choices import choice_texts, label_of, read_choices
from .equivalence import Equivalence, Raw, Relation, Value, outcome_of
from .extract import BoundExtractor
from .extractors.parts import last_part
from .grading import GroundTruth
from .ineligible import NOTHING
from .workers.job_runner import Ask, Steps

MAX_COMPARED = 1024
"""The maximum number of distinct answers per group that are compared pairwise.

At this limit, a group needs about 500,000 comparisons and 1 GB of memory.
"""


@dataclass(frozen=True, slots=True)
class Jury:
    """Extra votes on a prompt that do not come from the policy's completions of it, such as a teacher's answers."""

    provenance: str
    """The name of the source of these votes, such as "teacher". It is recorded as the origin of the pseudo-label."""
    groups: tuple[RolloutGroup, ...] = ()
    """Completions from elsewhere, such as a teacher model. Each of these completions casts one extra vote."""
    revealed: tuple[RevealedLabel, ...] = ()
    """Given labels, such as ground-truth answers. Each casts one vote."""


def tally(
    group: RolloutGroup,
    extract: BoundExtractor,
    equivalence: Equivalence,
    *,
    truncated: Literal["abstain", "vote"] = "abstain",
    jury: Jury | None = None,
    jury_alone: bool = False,
) -> Steps[Tally]:
    """Extract the answer of each completion and cluster equivalent answers.

    Completions whose generation was stopped early never vote. The order of the completions affects only how the
    clusters are numbered, not which answers share a cluster.

    Args:
        group: The completions of one prompt.
        extract: Finds the answer in the text of a completion.
        equivalence: Decides which answers are the same. It is not used if `extract` returns canonical answers.
        truncated: Whether completions that hit the length limit abstain or vote.
        jury: Votes from outside the group, such as a teacher's answers. They are clustered with the group's own.
        jury_alone: Whether only the outside votes select the label. If True, the group's own answers affect neither the
            clustering of the outside answers nor the spelling of the label.
    """
    jury, extract = jury or Jury(""), extract.for_prompt(group.columns, group.declared)
    voters = [*group.completions, *(completion for other in jury.groups for completion in other.completions)]
    choices = votable_choices(group.declared.choices, extract, equivalence)
    answers, outcomes, ineligible = yield from read_answers(voters, extract, truncated, choices)
    labels: list[str | None] = [with_standard_labels(label.answer, choices) for label in jury.revealed]
    if extract.is_canonical:
        equivalence = Raw()
        given = [Finished(one.answer, "stop") for one in jury.revealed]
        labels = (yield from read_answers(given, extract, truncated)).answers
    equivalence = equivalence.for_prompt(group.columns)
    if group.declared.cased:
        equivalence = equivalence.respecting_case(group.declared.cased)
    label_keys = [label if is_literal(label) else equivalence.key(label) for label in labels if label]
    as_truth = partial(GroundTruth, extract=extract, reads_amounts=isinstance(equivalence, Value))
    texts = _choice_keys(choices, answers + labels, equivalence)
    made = yield from cluster(
        group.group_id,
        answers + labels,
        equivalence,
        outcomes + [Outcome.ANSWERED] * len(jury.revealed),
        num_own=len(group.completions),
        jury_alone=jury_alone,
        jury_provenance=jury.provenance,
        labels=[] if extract.is_canonical else [as_truth(key) for key in label_keys if key],
        choices={label: as_truth(text) for label, text in texts.items()},
        ineligible=ineligible_of_finished(voters, ineligible),
    )
    advice = extract.advice([completion.text for completion in group.completions])
    return replace(made, advice=advice) if advice else made


def votable_choices(choices: Mapping[str, str], extract: BoundExtractor, equivalence: Equivalence) -> Mapping[str, str]:
    """Return a prompt's choices, or none if its answers are records, classes or texts that count as they stand."""
    return {} if extract.is_canonical or isinstance(equivalence, Raw) else choices


def _choice_keys(choices: Mapping[str, str], answers: Sequence[str | None], equivalence: Equivalence) -> dict[str, str]:
    """Return the normalized text of each choice by its label, or nothing if no answer can join a label."""
    if not choices:
        return {}
    spellings = set(filter(None, answers))
    labels = {label_of(answer, choices) for answer in spellings} - {None}
    if not labels or len(labels) == len(spellings):
        return {}
    return {label: equivalence.key(text) or "" for label, text in choices.items()}


class Finished(NamedTuple):
    """The fields of a finished completion that voting needs."""

    text: str
    finish_reason: FinishReason


class Readings(NamedTuple):
    """The result of running an extractor on several completions. Each list has one entry per completion."""

    answers: list[str | None]
    outcomes: list[Outcome]
    ineligible: list[str | None]
    """The ineligible answer of each completion, or None if it has none."""


def ineligible_of_finished(
    completions: Sequence[Completion | Finished], ineligible: Sequence[str | None]
) -> dict[int, str | None]:
    """Map the index of each completion that was not cut off to its entry in `ineligible`.

    A completion that was cut off has not declined, because it might have gone on to answer.
    """
    return {i: ineligible[i] for i, completion in enumerate(completions) if completion.finish_reason == "stop"}


def read_answers(
    completions: Sequence[Completion | Finished],
    extract: BoundExtractor,
    truncated: Literal["abstain", "vote"],
    choices: Mapping[str, str] | None = None,
) -> Steps[Readings]:
    """Extract the answer of each completion. Return the answers (None if missing) and a status for each completion.

    The status is ANSWERED if the extractor ran successfully, even if it found no answer. It is STOPPED if generation
    was aborted because the vote was already decided. `truncated` says whether an answer is extracted from a completion
    that hit the length limit. An answer that names the prompt's `choices` becomes their labels. Other answers are not
    yet normalized.
    """
    answers: list[str | None] = [None] * len(completions)
    ineligible: list[str | None] = [None] * len(completions)
    outcomes = [Outcome.ANSWERED] * len(completions)
    read = []
    for i, completion in enumerate(completions):
        if completion.finish_reason == "abort":
            outcomes[i] = Outcome.STOPPED
        elif completion.finish_reason == "length" and truncated == "abstain":
            outcomes[i] = Outcome.TRUNCATED
        elif extract.is_linear:
            try:
                answers[i], ineligible[i] = extract.read(completion.text)
            except Exception:  # noqa: BLE001 - one unreadable completion must not fail the whole group
                outcomes[i] = Outcome.ERROR
        else:
            read.append(i)
    # The texts are sorted so that the timeout limit does not depend on the order of completions.
    texts = sorted({completions[i].text for i in read})
    if texts:
        options = extract.options.model_dump(mode="json")
        asked = tuple((extract.name, options, text) for text in texts)
        settings = (extract.stop,)
        results = yield Ask("quorum.voting.extract:extract_with", asked, settings, is_remembered=False)
        by_text = dict(zip(texts, results, strict=True))
        for i in read:
            result = by_text[completions[i].text]
            outcomes[i] = outcome_of(result)
            if outcomes[i] is Outcome.ANSWERED:
                if isinstance(result.value[0], str | None):
                    answers[i], ineligible[i] = result.value
                else:
                    outcomes[i] = Outcome.ERROR
    found = Readings(answers, outcomes, ineligible)
    return _with_choices(found, completions, choices, extract) if choices else found


def _with_choices(
    found: Readings, completions: Sequence[Completion | Finished], choices: Mapping[str, str], extract: BoundExtractor
) -> Readings:
    answers = list(found.answers)
    for i, completion in enumerate(completions):
        if found.outcomes[i] is Outcome.ANSWERED and found.ineligible[i] is None:
            answers[i] = read_choices(completion.text, answers[i], choices, extract)
    return found._replace(answers=answers)


def cluster(
    group_id: int,
    answers: Sequence[str | None],
    equivalence: Equivalence,
    outcomes: Sequence[Outcome] | None = None,
    *,
    num_own: int | None = None,
    jury_alone: bool = False,
    jury_provenance: str = "",
    labels: Sequence[GroundTruth] = (),
    choices: Mapping[str, GroundTruth] | None = None,
    ineligible: Mapping[int, str | None] | None = None,
) -> Steps[Tally]:
    """Cluster the k answers of one group, together with j answers from outside voters such as a teacher.

    Each answer is normalized to a string, its key, and answers with equal keys are merged. The equivalence then
    compares the `MAX_COMPARED` most frequent keys in pairs. The clusters of two equal keys are merged, starting with
    the pairs that have the most votes. A merge is skipped if it would join answers that are known to differ, such as
    "12 cm" and "12 m", which both equal "12".

    A cluster is represented by its most frequent key. Ties go to the shortest key, and then to the first in
    alphabetical order.

    Args:
        group_id: The ID to store in the tally.
        answers: [k + j] The raw answers, starting with the group's own. None, or an answer without a key, abstains.
        equivalence: Decides which answers are the same.
        outcomes: [k + j] The extraction outcome of each answer. None means that every extraction succeeded.
        num_own: The number k of the group's own answers. None means that there are no external votes.
        jury_alone: Whether to cluster the external votes first and only then add the group's answers to those clusters.
        jury_provenance: The name of the source of the external votes.
        labels: The given labels among the external votes, such as ground truth. A label also matches the answers
            that differ from it only in notation, so "43.0" matches "43" under any equivalence.
        choices: The text of each of the prompt's choices, by label. A label and its text are one answer.
        ineligible: The indices of the voters that may give an ineligible answer, each with the one extracted, if any.
    """
    keys = [None if answer is None else equivalence.key(answer) for answer in answers]
    k = len(keys) if num_own is None else num_own
    counts = Counter(key for key in keys if key is not None)
    distinct = sorted(counts)
    relation = yield from _compare_keys(equivalence, distinct, counts)
    relation = yield from _with_last_parts(relation, distinct, equivalence, counts)
    same_choices = yield from _group_by_choice(choices or {}, distinct, equivalence, counts)
    for members in same_choices:
        relation = _as_one_answer(members, distinct, relation)
    for label in labels:
        right = yield from _find_right(label, distinct, equivalence, counts)
        members = right.union(*(one for one in same_choices if one & right))
        relation = _as_one_answer(members, distinct, relation)
    chosen = Counter(key for key in keys[k:] if key is not None) if jury_alone else counts
    ranked = {i for i, key in enumerate(distinct) if key in chosen} if jury_alone else set()
    roots = _components([chosen[key] or counts[key] for key in distinct], relation, ranked)
    keys, final = _without_failed(keys, outcomes, dict(zip(distinct, relation.outcomes, strict=True)))
    root_of = dict(zip(distinct, roots, strict=True))
    numbers: dict[int, int] = {}
    number_of = {key: numbers.setdefault(root_of[key], len(numbers)) for key in dict.fromkeys(keys) if key is not None}
    clusters = [-1 if key is None else number_of[key] for key in keys]
    sizes = Counter(clusters[:k])
    representatives = _representatives(number_of, chosen, counts, len(numbers))
    names = {key: representatives[number] for key, number in number_of.items()}
    named, final = yield from _name_ineligible(ineligible or {}, final, equivalence, names, counts)
    return Tally(
        group_id=group_id,
        answers=tuple(key and relation.results.get(key, key) for key in keys[:k]),
        outcomes=tuple(final[:k]),
        cluster=tuple(clusters[:k]),
        sizes=tuple(sizes[number] for number in range(len(numbers))),
        representatives=representatives,
        num_intransitive_merges=_count_intransitive(roots, relation.pairs),
        num_undecided_pairs=relation.num_undecided,
        jury=tuple(clusters[k:]),
        jury_provenance=jury_provenance,
        ineligible=tuple(map(named.get, range(k))) if Outcome.INELIGIBLE in final[:k] else (),
        jury_ineligible=tuple(name for i, name in named.items() if i >= k),
    )


def _with_last_parts(
    relation: Relation, keys: Sequence[str], equivalence: Equivalence, counts: Counter[str]
) -> Steps[Relation]:
    """Let a single value join an answer that ends in it. Answers that differ in an earlier part stay apart."""
    ends = {i: equivalence.key(end) or end for i, key in enumerate(keys) if (end := last_part(key)) != key}
    if not ends or len(ends) == len(keys) or equivalence.is_by_key:
        return relation
    singles = {key: i for i, key in enumerate(keys) if i not in ends}
    compared = sorted({*singles, *ends.values()})
    found = yield from _compare_keys(equivalence, compared, counts)
    equal = {frozenset((compared[i], compared[j])) for i, j in found.pairs} | {frozenset([key]) for key in compared}
    joined = {(min(i, j), max(i, j)) for i, end in ends.items() for key, j in singles.items() if {end, key} in equal}
    apart = set(combinations(ends, 2)) - relation.pairs
    return replace(relation, pairs=relation.pairs | joined, apart=relation.apart - joined | apart)


def _find_statements(
    truths: Sequence[GroundTruth], keys: Collection[str], equivalence: Equivalence, counts: Counter[str]
) -> Steps[list[set[str]]]:
    """Return, for each of the `truths`, the normalized answers among `keys` that state it."""
    compared = sorted({*keys, *(truth.text for truth in truths)})
    relation = yield from _compare_keys(equivalence, compared, counts)
    pairs = {frozenset((compared[i], compared[j])) for i, j in relation.pairs}
    return [{key for key in keys if {key, truth.text} in pairs or truth.matches(key)} for truth in truths]


def _find_right(
    label: GroundTruth, keys: Sequence[str], equivalence: Equivalence, counts: Counter[str]
) -> Steps[set[str]]:
    """Return the normalized answers that state a given label, as a whole or in their last part."""
    last_parts = {key: equivalence.key(last_part(key)) or key for key in keys}
    [stated] = yield from _find_statements([label], {*keys, *last_parts.values()}, equivalence, counts)
    return {key for key in keys if key in stated or last_parts[key] in stated}


def _group_by_choice(
    choices: Mapping[str, GroundTruth], keys: Sequence[str], equivalence: Equivalence, counts: Counter[str]
) -> Steps[list[set[str]]]:
    """Return the normalized answers that name each choice, for the choices that some answer names by their text.

    An answer that equals several choices names the one that it repeats literally, or else none.
    """
    if not choices:
        return []
    texts = {label: truth.text for label, truth in choices.items()}
    named = {key: label_of(key, texts) for key in keys}
    others = [key for key in keys if named[key] is None]
    usable = choice_texts(texts) if others else {}
    stated = yield from _find_statements([choices[label] for label in usable], others, equivalence, counts)
    for key in others:
        labels = [label for label, answers in zip(usable, stated, strict=True) if key in answers]
        if len(labels) > 1:
            labels = [label for label in labels if layout_free_key(texts[label]) == layout_free_key(key)]
        named[key] = labels[0] if len(labels) == 1 else None
    by_text = {named[key] for key in others}
    return [{key for key in keys if named[key] == label} for label in choices if label in by_text]


def _as_one_answer(members: Set[str], distinct: Sequence[str], relation: Relation) -> Relation:
    """Return a relation in which the answers `members` equal each other and no other answer."""
    inside = [i for i, key in enumerate(distinct) if key in members]
    alike = frozenset(combinations(inside, 2))
    outside = filter(set(inside).isdisjoint, relation.pairs)
    return replace(relation, pairs=alike.union(outside), apart=relation.apart - alike)


def _without_failed(
    keys: Sequence[str | None], outcomes: Sequence[Outcome] | None, compared: Mapping[str, Outcome]
) -> tuple[list[str | None], list[Outcome]]:
    """Return each voter's normalized answer, or None if it cannot vote, and each voter's outcome.

    `outcomes` holds the outcomes of extraction. `compared` holds the outcome of comparing each normalized answer.
    """
    final = list(outcomes or [Outcome.ANSWERED] * len(keys))
    kept = list(keys)
    for i, key in enumerate(keys):
        if key is None:
            final[i] = Outcome.UNPARSED if final[i] is Outcome.ANSWERED else final[i]
        elif compared[key] is not Outcome.ANSWERED:
            final[i], kept[i] = compared[key], None
    return kept, final


def _name_ineligible(
    extracted: Mapping[int, str | None],
    outcomes: list[Outcome],
    equivalence: Equivalence,
    names: Mapping[str, str],
    counts: Counter[str],
) -> Steps[tuple[dict[int, str], list[Outcome]]]:
    """Return the ineligible answers by voter index, with one spelling for equivalent ones, and the updated outcomes.

    Args:
        extracted: The indices of the voters that may give an ineligible answer, each with the one extracted, if any.
        outcomes: Each voter's outcome. It is INELIGIBLE if the equivalence found the answer's result to be empty.
        equivalence: Decides which answers are the same.
        names: The representative of each eligible, normalized answer.
        counts: The number of votes for each of those answers.
    """
    if Outcome.INELIGIBLE not in outcomes and {None}.issuperset(extracted.values()):
        return {}, outcomes
    given = {i: NOTHING if outcomes[i] is Outcome.INELIGIBLE else answer for i, answer in extracted.items()}
    keys = {i: answer and (equivalence.key(answer) or None) for i, answer in given.items() if answer is not None}
    spellings = {NOTHING: NOTHING, **names}
    if new := {key for key in keys.values() if key and key not in names}:
        spellings |= yield from _match_keys(new, equivalence, names, counts)
    named = {i: spellings[key] for i, key in keys.items() if key is not None and key in spellings}
    others = [Outcome.UNPARSED if outcome is Outcome.INELIGIBLE else outcome for outcome in outcomes]
    return named, [Outcome.INELIGIBLE if i in named else outcome for i, outcome in enumerate(others)]


def _match_keys(
    new: set[str], equivalence: Equivalence, names: Mapping[str, str], counts: Counter[str]
) -> Steps[dict[str, str]]:
    """Return a spelling for each normalized ineligible answer in `new`. Answers that cannot be compared are omitted.

    An answer takes the representative (in `names`) of the most frequent eligible answer that it equals. This comparison
    is separate from clustering, so that an ineligible answer can neither merge two clusters nor spell the label.
    """
    distinct = sorted({*new, *names})
    relation = yield from _compare_keys(equivalence, distinct, counts)
    equals = {key: [key] for key in distinct}
    for i, j in relation.pairs:
        equals[distinct[i]].append(distinct[j])
        equals[distinct[j]].append(distinct[i])
    spellings = {}
    for key, outcome in zip(distinct, relation.outcomes, strict=True):
        if key in new and outcome is Outcome.ANSWERED:
            best = min(equals[key], key=lambda other: (other not in names, -counts[other], len(other), other))
            spellings[key] = names.get(best, relation.results.get(best, best))
        elif key in new and outcome is Outcome.INELIGIBLE:
            spellings[key] = NOTHING
    return spellings


def _compare_keys(equivalence: Equivalence, distinct: Sequence[str], counts: Mapping[str, int]) -> Steps[Relation]:
    """Compare the distinct normalized answers in pairs, limited to the `MAX_COMPARED` most frequent ones."""
    if equivalence.is_by_key or len(distinct) <= MAX_COMPARED:
        return (yield from equivalence.relate(distinct))
    by_votes = sorted(range(len(distinct)), key=lambda index: (-counts[distinct[index]], index))
    chosen = sorted(by_votes[:MAX_COMPARED])
    found = yield from equivalence.relate([distinct[index] for index in chosen])
    outcomes = [Outcome.ANSWERED] * len(distinct)
    for index, outcome in zip(chosen, found.outcomes, strict=True):
        outcomes[index] = outcome
    pairs, apart = (frozenset((chosen[i], chosen[j]) for i, j in given) for given in (found.pairs, found.apart))
    num_left_out = comb(len(distinct), 2) - comb(MAX_COMPARED, 2)
    return Relation(tuple(outcomes), pairs, found.num_undecided + num_left_out, apart, found.results)


def _components(votes: Sequence[int], relation: Relation, ranked: set[int]) -> list[int]:
    """Merge equal answers into clusters, and return for each answer the smallest index in its cluster.

    Args:
        votes: The number of votes for each distinct answer. Pairs with more votes are merged first.
        relation: The pairs of answers that are equal, and the pairs that must never share a cluster.
        ranked: The indices of the answers of outside voters, such as a teacher, if only those voters select the label.
            These answers are clustered first. The group's own answers can then join the resulting clusters, but cannot
            merge two of them.
    """
    members = [{index} for index in range(len(votes))]
    apart = relation.apart
    by_votes = sorted(
        relation.pairs, key=lambda pair: (-len(ranked.intersection(pair)), -votes[pair[0]] - votes[pair[1]], pair)
    )
    for i, j in by_votes:
        one, other = members[i], members[j]
        if one is other or (ranked & one and ranked & other and not ranked.issuperset((i, j))):
            continue
        if apart and any((min(a, b), max(a, b)) in apart for a in one for b in other):
            continue
        one |= other
        for index in other:
            members[index] = one
    return [min(cluster) for cluster in members]


def _count_intransitive(roots: Sequence[int], pairs: frozenset[tuple[int, int]]) -> int:
    return sum(comb(size, 2) for size in Counter(roots).values()) - sum(roots[i] == roots[j] for i, j in pairs)


def _representatives(
    number_of: Mapping[str, int], chosen: Counter[str], counts: Counter[str], num_clusters: int
) -> tuple[str, ...]:
    """Return one normalized answer to represent each cluster: the most frequent answer in that cluster.

    Args:
        number_of: The cluster index of each normalized answer.
        chosen: The answer frequencies to use first. If only outside voters such as a teacher select the label, only
            their votes are counted here.
        counts: The answer frequencies among all votes. They are used for a cluster that has no answer in `chosen`.
        num_clusters: The number of clusters.
    """
    members: list[list[str]] = [[] for _ in range(num_clusters)]
    for key, number in number_of.items():
        members[number].append(key)
    names = []
    for keys in members:
        said = chosen if any(key in chosen for key in keys) else counts
        names.append(min(keys, key=lambda key: (-said[key], len(key), key)) if len(keys) > 1 else keys[0])
    return tuple(names)
