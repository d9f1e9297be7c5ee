"""Tests answer clustering, and the scored groups and summaries built from the clusters."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.configs.schema import VotingSection
from quorum.registry import Options
from quorum.types import Outcome, Resolution, RevealedLabel, RolloutGroup, Tally
from quorum.voting import tally as tallying
from quorum.voting.equivalence import Exact, ExactOptions, Numeric, NumericOptions, Relation
from quorum.voting.extract import BoundExtractor
from quorum.voting.resolve import resolve
from quorum.voting.rewards.rewards import reward, reward_hash, summarize_scores
from quorum.voting.tally import Jury, cluster, tally
from quorum.voting.workers.job_runner import Steps, finish
from tests.support.builders import make_completion, make_group
from tests.support.votes import BOXED, EXACT, RAW, answer_all, boxed, boxed_group, section_of, tally_of

SLOW_READER = BoundExtractor("slow_reader", Options(), False, lambda text, options: None)
"""An extractor that is not marked as linear and therefore runs in workers."""
ANSWERED, UNPARSED, TRUNCATED, STOPPED = Outcome.ANSWERED, Outcome.UNPARSED, Outcome.TRUNCATED, Outcome.STOPPED


class Paired(Exact):
    """An exact equivalence with additional pairs of equal keys. It need not be transitive."""

    def __init__(self, equal: set[frozenset[str]], failed: set[str] | None = None) -> None:
        super().__init__(ExactOptions())
        self._equal, self._failed = equal, failed or set()

    def relate(self, keys: Sequence[str]) -> Steps[Relation]:
        assert list(keys) == sorted(set(keys))
        outcomes = tuple(Outcome.TIMED_OUT if key in self._failed else ANSWERED for key in keys)
        pairs = (
            (i, j)
            for i, j in combinations(range(len(keys)), 2)
            if frozenset((keys[i], keys[j])) in self._equal and not {keys[i], keys[j]} & self._failed
        )
        return Relation(outcomes, frozenset(pairs))
        yield


def _by_completion(made: Tally) -> list[tuple[str | None, Outcome, int, str | None]]:
    """Return (answer, outcome, cluster size, representative) per completion, independent of cluster numbering."""
    return [
        (answer, outcome, made.sizes[c] if c >= 0 else 0, made.representatives[c] if c >= 0 else None)
        for answer, outcome, c in zip(made.answers, made.outcomes, made.cluster, strict=True)
    ]


_ANSWERS = st.lists(st.sampled_from(["a", "b", "c", "d", "e", " a ", "$b$", "", None]), min_size=1, max_size=10)
_PAIRS = st.sets(st.frozensets(st.sampled_from("abcde"), min_size=2, max_size=2))


@given(_ANSWERS, _PAIRS, st.sets(st.sampled_from("abcde"), max_size=2), st.integers(0, 4), st.randoms())
def test_clustering_ignores_the_order_of_completions_and_external_votes(
    answers: list[Any], equal: Any, failed: set[str], num_jurors: int, random: Any
) -> None:
    equivalence = Paired(equal, failed)
    k = max(1, len(answers) - num_jurors)
    order = random.sample(range(k), k) + random.sample(range(k, len(answers)), len(answers) - k)
    straight = finish(cluster(0, answers, equivalence, num_own=k))
    shuffled = finish(cluster(0, [answers[i] for i in order], equivalence, num_own=k))
    assert _by_completion(shuffled) == [_by_completion(straight)[i] for i in order[:k]]
    assert shuffled.num_intransitive_merges == straight.num_intransitive_merges
    names = [[made.representatives[c] if c >= 0 else None for c in made.jury] for made in (straight, shuffled)]
    assert names[1] == [names[0][i - k] for i in order[k:]]


def test_a_cluster_is_a_connected_component_and_its_missing_pairs_are_counted() -> None:
    chain = Paired({frozenset("ab"), frozenset("bc"), frozenset("cd")})
    made = tally_of(["a", "b", "c", "d", "e"], equivalence=chain)
    assert made.cluster == (0, 0, 0, 0, 1)
    assert made.num_intransitive_merges == 3


def test_the_representative_is_the_most_frequent_then_shortest_then_first_answer() -> None:
    assert tally_of(["bb", "a", "bb"], equivalence=Paired({frozenset(("a", "bb"))})).representatives == ("bb",)
    assert tally_of(["bb", "c"], equivalence=Paired({frozenset(("c", "bb"))})).representatives == ("c",)
    assert tally_of(["d", "c"], equivalence=Paired({frozenset(("d", "c"))})).representatives == ("c",)


def test_empty_answers_abstain_like_missing_ones_unless_the_equivalence_takes_them() -> None:
    made = tally_of(["", " $$ ", None, "."])
    assert made.answers == (None,) * 4
    assert made.outcomes == (UNPARSED,) * 4
    assert made.sizes == ()
    raw = tally_of(["", " $$ ", None, "."], equivalence=RAW)
    assert raw.answers == ("", " $$ ", None, ".")
    assert raw.cluster == (0, 1, -1, 2)


def test_an_answer_that_cannot_be_compared_abstains_with_its_outcome() -> None:
    made = tally_of(["a", "b", "a"], equivalence=Paired(set(), failed={"a"}))
    assert made.outcomes == (Outcome.TIMED_OUT, ANSWERED, Outcome.TIMED_OUT)
    assert made.cluster == (-1, 0, -1)
    assert made.answers == (None, "b", None)


@pytest.mark.parametrize("extractor", [BOXED, SLOW_READER])
@pytest.mark.parametrize(
    ("truncated", "outcomes"),
    [("abstain", (ANSWERED, TRUNCATED, STOPPED, UNPARSED)), ("vote", (ANSWERED, ANSWERED, STOPPED, UNPARSED))],
)
def test_truncated_completions_abstain_or_vote_by_setting(
    extractor: BoundExtractor, truncated: Any, outcomes: tuple[Outcome, ...]
) -> None:
    group = make_group(
        [
            make_completion(0, [1], text=r"\boxed{7}"),
            make_completion(1, [1], text=r"\boxed{7}", finish_reason="length"),
            make_completion(2, [1], text=r"\boxed{7}", finish_reason="abort"),
            make_completion(3, [1], text="none"),
        ],
        group_id=9,
    )
    made = answer_all(tally(group, extractor, EXACT, truncated=truncated), lambda name, options, text: BOXED.read(text))
    assert made.outcomes == outcomes
    assert made.group_id == 9
    assert [answer is not None for answer in made.answers] == [o is ANSWERED for o in outcomes]


def test_extractor_error_makes_only_that_completion_abstain() -> None:
    frail = BoundExtractor("frail", Options(), True, lambda text, options: str(int(text)))
    made = finish(tally(make_group([[1]] * 3, texts=["7", "seven", "7"]), frail, EXACT))
    assert (made.outcomes, made.sizes) == ((ANSWERED, Outcome.ERROR, ANSWERED), (2,))


def test_external_votes_are_clustered_with_the_group_and_keep_their_provenance() -> None:
    jury = Jury("teacher", (boxed_group(["3", "7", None, "9"], group_id=1), boxed_group(["9"], group_id=2)))
    made = finish(tally(boxed_group(["7", "7", "3"]), BOXED, EXACT, jury=jury))
    assert made.representatives == ("7", "3", "9")
    assert made.sizes == (2, 1, 0)
    assert made.jury == (1, 0, -1, 2, 2)
    assert (made.jury_provenance, made.group_id) == ("teacher", 0)
    assert (len(made.answers), len(made.outcomes)) == (3, 3)


def test_truncated_external_vote_abstains_and_given_label_is_normalized() -> None:
    cut = make_group([make_completion(0, [1], text=r"\boxed{7}", finish_reason="length")], group_id=1)
    revealed = RevealedLabel(prompt_id="p", answer=" $8$. ", provenance="table")
    made = finish(tally(boxed_group(["7"]), BOXED, EXACT, jury=Jury("table", (cut,), (revealed,))))
    assert (made.jury, made.representatives, made.sizes) == ((-1, 1), ("7", "8"), (1, 0))


def test_own_answers_cannot_merge_external_clusters_with_jury_alone() -> None:
    bridge = Paired({frozenset(("0.5", "half")), frozenset(("50", "half"))})
    jury = ["0.5", "50", "50"]
    together = finish(cluster(0, ["half", *jury], bridge, num_own=1))
    assert together.sizes == (1,) and together.jury == (0, 0, 0)
    alone = finish(cluster(0, ["half", *jury], bridge, num_own=1, jury_alone=True))
    assert len(set(alone.jury)) == 2 and alone.jury[1] == alone.jury[2]
    assert alone.cluster[0] in alone.jury


WITHIN_ONE = Numeric(NumericOptions(relative_tolerance=0, absolute_tolerance=1))


@pytest.mark.parametrize("own", ["1", "3", "9"])
def test_own_answers_do_not_affect_which_cluster_an_external_vote_joins(own: str) -> None:
    made = finish(cluster(0, [own] * 3 + ["1", "1", "2", "3", "3"], WITHIN_ONE, num_own=3, jury_alone=True))
    assert [made.representatives[number] for number in made.jury] == ["1", "1", "1", "3", "3"]


def test_own_answer_prefers_an_external_cluster_to_a_larger_own_cluster() -> None:
    made = finish(cluster(0, ["3", "4", "4", "4", "2"], WITHIN_ONE, num_own=4, jury_alone=True))
    assert (made.cluster, made.jury) == ((0, 1, 1, 1), (0,))


def test_own_answers_do_not_change_the_spelling_of_an_external_label() -> None:
    same = Paired({frozenset(("1/2", "0.5"))})
    answers = ["1/2", "1/2", "1/2", "0.5"]
    assert finish(cluster(0, answers, same, num_own=3)).representatives == ("1/2",)
    assert finish(cluster(0, answers, same, num_own=3, jury_alone=True)).representatives == ("0.5",)


def test_duplicate_texts_are_extracted_once_in_sorted_order() -> None:
    group = boxed_group(["9", "7", "9", "8"])
    asked = [subject[2] for subject in next(tally(group, SLOW_READER, EXACT)).subjects]
    assert asked == sorted({completion.text for completion in group.completions})


def test_past_the_limit_the_most_frequent_answers_are_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tallying, "MAX_COMPARED", 3)
    answers = ["1", "1", "1.0", "1.0", "2", "2", "2.00", "3", "3.0"]
    made = finish(cluster(0, answers, Numeric(NumericOptions())))
    assert sorted(made.sizes, reverse=True) == [4, 2, 1, 1, 1], "2.00, 3 and 3.0 equal only themselves"
    assert made.num_undecided_pairs == 6 * 5 // 2 - 3
    shuffled = finish(cluster(0, answers[::-1], Numeric(NumericOptions())))
    assert sorted(shuffled.sizes) == sorted(made.sizes)


SECTION = VotingSection()


def _voted(*answers: str, group_id: int = 4) -> tuple[RolloutGroup, Tally, Resolution]:
    tokens = [[1] * (i + 1) for i in range(len(answers))]
    group = make_group(tokens, group_id=group_id, texts=list(map(boxed, answers)))
    made = finish(tally(group, BOXED, EXACT))
    return group, made, resolve([made], SECTION)[0]


def test_all_completions_vote_and_the_receipt_records_the_trained_subset() -> None:
    scored = finish(reward(*_voted("7", "3", "3", "7", "7"), section_of(train={"num_completions": 2})))
    receipt = summarize_scores(scored)
    assert (receipt.group_id, receipt.prompt_tokens, receipt.completion_tokens) == (4, 3, (1, 2, 3, 4, 5))
    assert scored.rewards.tolist() == list(receipt.rewards) == [1, 0, 0, 1, 1]
    assert scored.train_mask.tolist() == list(receipt.trained) == [True, True, False, False, False]
    assert receipt.reward_hash == reward_hash(scored.rewards, scored.train_mask)


def test_the_reward_hash_tells_rewards_and_masks_apart() -> None:
    ones, zeros = np.ones(3, np.float32), np.zeros(3, np.float32)
    all_on, one_off = np.ones(3, np.bool_), np.array([True, True, False])
    hashes = {reward_hash(ones, all_on), reward_hash(zeros, all_on), reward_hash(ones, one_off)}
    assert len(hashes) == 3
    assert all(len(text) == 16 for text in hashes)
    assert reward_hash(ones, all_on) == reward_hash(ones.copy(), all_on.copy())
    assert reward_hash(np.ones(6, np.float32)[::2], all_on) == reward_hash(ones, all_on)


def test_reward_rejects_inputs_from_different_groups() -> None:
    group, made, resolution = _voted("7", "3", "7")
    other_group, other_tally, _ = _voted("7", "3", "7", group_id=5)
    shorter, _, _ = _voted("7", "3")
    for parts in ((other_group, made, resolution), (group, other_tally, resolution), (shorter, made, resolution)):
        with pytest.raises(ValueError, match="one group"):
            finish(reward(*parts, SECTION))
