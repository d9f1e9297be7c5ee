"""Tests label selection, group filtering and the choice of completions to train on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.configs.schema import Plugin, VotingSection
from quorum.configs.voting_sections import ElectionSection, TrainSubsetSection
from quorum.errors import ConfigError
from quorum.types import EndState, Outcome, Resolution, Tally
from quorum.voting.election import Ballots, Electorate, count, elect
from quorum.voting.resolve import check, resolve
from quorum.voting.rewards.subset import choose_trained, low_entropy_outliers
from quorum.voting.sources import make_source
from quorum.voting.tally import cluster
from quorum.voting.workers.job_runner import finish
from tests.support.votes import RAW, decide, section_of, tally_of


def _elect(
    answers: Sequence[str | None],
    group_id: int = 0,
    jury: Sequence[str | None] = (),
    electorate: Electorate = "own",
    **settings: Any,
) -> Resolution:
    made = tally_of(answers, jury=jury, group_id=group_id)
    return elect(made, count(made, electorate), ElectionSection(**settings))


def test_abstentions_stay_in_the_denominator_unless_only_parsed_answers_count() -> None:
    answers = ["7", "7", "3", None, None, None, None, None]
    assert _elect(answers).agreement == 2 / 8
    assert _elect(answers, denominator="parsed").agreement == 2 / 3
    assert _elect(answers, denominator="parsed").margin == 1 / 3


def test_tie_gives_no_label_unless_tie_is_first() -> None:
    resolution = _elect(["7", "3", "3", "7"])
    assert (resolution.end_state, resolution.pseudo_label) == (EndState.NO_LABEL, None)
    assert _elect(["7", "3", "3", "7"], tie="first").pseudo_label == "7"
    assert _elect(["1", "3", "7", "3", "7"], tie="first").pseudo_label == "3"


def test_tie_among_external_votes_goes_to_the_first_of_them() -> None:
    for own in (["3", "7"], ["7", "3"], ["9", "9"], [None]):
        assert _elect(own, jury=["7", "3"], electorate="jury", tie="first").pseudo_label == "7"
        assert _elect(own, jury=[None, "3", "7"], electorate="jury", tie="first").pseudo_label == "3"
    assert _elect(["3", "7"], jury=["7", "3"], electorate="pooled", tie="first").pseudo_label == "3"


def test_seeded_tie_break_is_order_independent_and_unbiased() -> None:
    for group_id in range(20):
        one, other = (_elect(answers, group_id, tie="seeded") for answers in (["7", "3"], ["3", "7"]))
        assert one.pseudo_label == other.pseudo_label
    winners = [_elect(["7", "3"], i, tie="seeded").pseudo_label for i in range(400)]
    assert 150 < winners.count("7") < 250
    others = [_elect(["7", "3"], i, tie="seeded", tie_seed=1).pseudo_label for i in range(400)]
    assert winners != others


def test_below_threshold_gives_no_label_but_records_agreement_and_margin() -> None:
    resolution = _elect(["7", "7", "3", None], min_agreement=0.6)
    assert (resolution.end_state, resolution.pseudo_label) == (EndState.BELOW_THRESHOLD, None)
    assert (resolution.agreement, resolution.margin, resolution.is_paid) == (0.5, 0.25, False)
    close = ["7"] * 5 + ["3"] * 4 + [None]
    assert _elect(close, min_margin=0.11).end_state is EndState.BELOW_THRESHOLD
    assert _elect(close, min_margin=0.1).pseudo_label == "7"


@pytest.mark.parametrize("k", range(1, 65))
def test_thresholds_are_inclusive(k: int) -> None:
    for size in range(k // 2 + 1, k + 1):
        answers = ["7"] * size + [None] * (k - size)
        assert _elect(answers, min_agreement=size / k, min_margin=size / k).pseudo_label == "7"


def test_own_votes_are_weighted_and_external_votes_have_weight_one() -> None:
    made = tally_of(["7", "3", None, "7"], jury=["3", None], weights=[0.25, 4.0, 8.0, 0.5])
    assert count(made, "own") == Ballots((0.75, 4.0), 12.75)
    assert count(made, "jury") == Ballots((0.0, 1.0), 2.0)
    assert count(made, "pooled") == Ballots((0.75, 5.0), 14.75)


def test_unbacked_answer_cannot_win_and_lowers_agreement() -> None:
    made = tally_of(["9", "9", "9", "7", "7", None], jury=["7", "3", None])
    decided = elect(made, count(made, "backed"), ElectionSection())
    assert (decided.pseudo_label, decided.agreement) == ("7", pytest.approx(2 / 6))
    assert elect(made, count(made, "own"), ElectionSection()).pseudo_label == "9"
    assert elect(made, count(made, "backed", min_backing=2), ElectionSection()).end_state is EndState.NO_LABEL


def test_a_cluster_without_weight_cannot_win() -> None:
    made = tally_of(["7", "3", "3"], weights=[0.0, 0.0, 0.0])
    assert elect(made, count(made, "own"), ElectionSection(tie="first")).end_state is EndState.NO_LABEL


def test_empty_group_is_rejected() -> None:
    with pytest.raises(ValueError, match="group 4 has no completions"):
        _elect([], group_id=4)


def _source(name: str) -> dict[str, Any]:
    return {"name": name, "options": {"path": "labels.parquet"} if name == "table" else {}}


@pytest.mark.parametrize("name", ["teacher", "cross_view"])
def test_sources_that_need_external_votes_give_no_label_without_them(name: str) -> None:
    assert make_source(Plugin(name=name))[0].needs_jury
    for provenance in ("", name):
        resolution = decide(tally_of(["7"] * 4, provenance=provenance), labels=name)
        assert (resolution.end_state, resolution.pseudo_label) == (EndState.NO_LABEL, None)


@pytest.mark.parametrize("name", ["vote", "pooled_teacher", "table", "ground_truth"])
def test_other_sources_fall_back_to_the_groups_own_vote(name: str) -> None:
    resolution = decide(tally_of(["7", "7", "3"], provenance="table"), labels=_source(name))
    assert (resolution.pseudo_label, resolution.provenance) == ("7", "majority")


def test_table_with_missing_drop_drops_unlabelled_prompts() -> None:
    labels = {"name": "table", "options": {"path": "labels.parquet", "missing": "drop"}}
    assert decide(tally_of(["7", "7"]), labels=labels).end_state is EndState.NO_LABEL
    by_table = decide(tally_of(["7", "3"], jury=["3"], provenance="table"), labels=labels)
    assert (by_table.pseudo_label, by_table.provenance, by_table.agreement) == ("3", "table", 1.0)


def test_abstaining_teacher_gives_no_label_unless_votes_are_pooled() -> None:
    made = tally_of(["7", "7"], jury=[None, None], provenance="teacher")
    assert decide(made, labels="teacher").end_state is EndState.NO_LABEL
    pooled = decide(made, labels="pooled_teacher")
    assert (pooled.pseudo_label, pooled.agreement) == ("7", 0.5)


@pytest.mark.parametrize(
    ("name", "options"), [("ground_truth", {"share": 0.0}), ("anchored", {"min_votes": 9}), ("table", {})]
)
def test_source_options_that_could_never_give_a_label_are_rejected(name: str, options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="share|min_votes|path"):
        make_source(Plugin(name=name, options=options))


NO_LABEL, NO_SIGNAL = EndState.NO_LABEL, EndState.NO_SIGNAL
BELOW_THRESHOLD, KEEP_FRACTION = EndState.BELOW_THRESHOLD, EndState.KEEP_FRACTION


def _with_agreement(size: int, k: int = 10, group_id: int = 0, **jury: Any) -> Tally:
    """Return the tally of k completions, of which `size` answer 7 and the rest abstain."""
    return tally_of(["7"] * size + [None] * (k - size), group_id=group_id, **jury)


def _end_states(tallies: Sequence[Tally], **fields: Any) -> list[EndState | None]:
    return [resolution.end_state for resolution in resolve(tallies, section_of(**fields))]


def test_unlabelled_group_is_dropped_or_kept_with_zero_reward() -> None:
    for answers, fields, end_state in (
        (["7", "3"], {}, NO_LABEL),
        ([None, None], {}, NO_LABEL),
        (["7", "3", None], {"min_agreement": 0.5, "tie": "first"}, BELOW_THRESHOLD),
    ):
        dropped = decide(tally_of(answers), elect=fields)
        assert (dropped.end_state, dropped.is_paid) == (end_state, False)
        kept = decide(tally_of(answers), elect=fields, batch={"unlabeled": "zero_reward"})
        assert (kept.end_state, kept.is_paid, kept.pseudo_label) == (None, False, None)
        assert kept.agreement == dropped.agreement


def test_group_with_equal_rewards_is_dropped_only_if_configured() -> None:
    drop = {"no_signal": "drop"}
    assert decide(tally_of(["7", "7"])).end_state is None
    unanimous = decide(tally_of(["7", "7"]), batch=drop)
    assert (unanimous.end_state, unanimous.pseudo_label, unanimous.agreement) == (NO_SIGNAL, "7", 1.0)
    assert decide(tally_of(["7", "7", None]), batch=drop).end_state is None
    assert decide(tally_of(["7", "7", "3", "3"]), batch=drop, rule="soft").end_state is NO_SIGNAL
    assert decide(tally_of(["7", "7", "3"]), batch=drop, rule="soft").end_state is None
    assert decide(tally_of(["7", "3"], jury=["9"], provenance="t"), batch=drop, labels="teacher").end_state is NO_SIGNAL


def test_no_signal_filter_considers_only_trained_completions() -> None:
    fields = {"batch": {"no_signal": "drop"}, "train": {"num_completions": 2}}
    assert decide(tally_of(["7", "7", "3"]), **fields).end_state is NO_SIGNAL
    assert decide(tally_of(["7", "3", "7"]), **fields).end_state is None


def test_keep_fraction_prefers_high_agreement_then_group_order() -> None:
    tallies = [_with_agreement(size, group_id=i) for i, size in enumerate([6, 9, 7, 9, 5, 9])]
    for fraction, kept in ((0.17, {1}), (0.34, {1, 3}), (0.5, {1, 3, 5}), (0.67, {1, 2, 3, 5}), (1.0, set(range(6)))):
        resolutions = resolve(tallies, section_of(batch={"keep_fraction": fraction}))
        assert {i for i, r in enumerate(resolutions) if r.end_state is None} == kept
        assert {r.end_state for i, r in enumerate(resolutions) if i not in kept} <= {KEEP_FRACTION}
        assert all(r.pseudo_label == "7" for r in resolutions)


def test_keep_fraction_counts_all_groups_and_prefers_labelled_ones() -> None:
    tallies = [_with_agreement(size) for size in (9, 2, 8, 2)]
    fields = {"elect": {"min_agreement": 0.5}}
    assert _end_states(tallies, **fields, batch={"keep_fraction": 0.75}) == [None, BELOW_THRESHOLD] * 2
    unpaid = {"keep_fraction": 0.5, "unlabeled": "zero_reward"}
    assert _end_states(tallies, **fields, batch=unpaid) == [None, KEEP_FRACTION] * 2


def test_keep_fraction_keeps_at_least_one_labelled_group() -> None:
    assert _end_states([_with_agreement(5), _with_agreement(6)], batch={"keep_fraction": 0.01}) == [KEEP_FRACTION, None]
    assert _end_states([_with_agreement(0)] * 2, batch={"keep_fraction": 0.01}) == [NO_LABEL] * 2
    assert _end_states([], batch={"keep_fraction": 0.01}) == []


@pytest.mark.parametrize("rule", ["srt_compat", "ttrl_compat"])
def test_compat_rules_reject_other_label_sources_and_no_signal_drop(rule: str) -> None:
    problems = check(section_of(rule=rule, labels="teacher", batch={"no_signal": "drop"}))
    assert len(problems) == 2
    assert problems[0].startswith("voting.batch.no_signal=drop")
    assert problems[1].startswith("voting.labels=teacher")


def test_check_reports_all_problems_together() -> None:
    problems = check(VotingSection(rule=Plugin(name="majorty"), labels=Plugin(name="momentum", options={"decay": 0.9})))
    assert [problem.partition(":")[0] for problem in problems] == ["voting.rule.name", "voting.labels.options.decay"]


def test_group_without_trained_completions_has_no_signal() -> None:
    tally = replace(tally_of(["7", "7", "7", "3", "3"]), entropies=(0.0, 2.0, 2.0, 2.0, 2.0))
    train = {"num_completions": 1, "entropy_iqr": 0.75}
    assert _end_states([tally], train=train, batch={"no_signal": "drop"}) == [NO_SIGNAL]
    assert _end_states([tally], train=train) == [None]


MANY_ANSWERS = st.lists(st.sampled_from(["7", "8", "9", None]), min_size=1, max_size=24)
WAYS = st.sampled_from(["first", "random", "stratified"])


def _chosen(answers: list[Any], num: int | None, choose: Any = "first", seed: int = 0, group_id: int = 0) -> list[int]:
    section = TrainSubsetSection(num_completions=num, choose=choose, seed=seed)
    mask = choose_trained(tally_of(answers, group_id=group_id), section)
    assert (mask.shape, mask.dtype) == ((len(answers),), np.bool_)
    return [int(i) for i in np.flatnonzero(mask)]


def _counts(answers: list[Any], chosen: list[int]) -> Counter[Any]:
    return Counter(answers[i] for i in chosen)


@given(MANY_ANSWERS, st.one_of(st.none(), st.integers(1, 30)), WAYS)
def test_requested_number_of_completions_is_chosen_up_to_group_size(
    answers: list[Any], num: int | None, choose: str
) -> None:
    assert len(_chosen(answers, num, choose)) == min(len(answers), num or len(answers))


def test_stratified_quotas_break_ties_by_remainder_then_size_then_answer() -> None:
    answers = ["7"] * 5 + ["8"] * 2 + [None]
    assert _counts(answers, _chosen(answers, 4, "stratified")) == {"7": 3, "8": 1}
    assert _counts(answers, _chosen(answers, 5, "stratified")) == {"7": 3, "8": 1, None: 1}
    assert _counts(["9", "8"] * 2, _chosen(["9", "8"] * 2, 1, "stratified")) == {"8": 1}
    assert _counts(["9", "8", "8", "9"], _chosen(["9", "8", "8", "9"], 3, "stratified")) == {"8": 2, "9": 1}


def test_stratified_choice_between_empty_answer_and_abstention_ignores_order() -> None:
    def taken(answers: list[Any], group_id: int) -> Counter[Any]:
        made = finish(cluster(group_id, answers, RAW))
        mask = choose_trained(made, TrainSubsetSection(num_completions=1, choose="stratified"))
        return Counter(answers[i] for i in np.flatnonzero(mask))

    for group_id in range(12):
        assert taken(["", None], group_id) == taken([None, ""], group_id)


@pytest.mark.parametrize("choose", ["random", "stratified"])
def test_random_choice_depends_on_seed_and_group_id(choose: str) -> None:
    answers = ["7"] * 16
    assert _chosen(answers, 4, choose) == _chosen(answers, 4, choose)
    others = {tuple(_chosen(answers, 4, choose, seed=seed, group_id=group)) for seed in (0, 1) for group in range(4)}
    assert len(others) > 6


def test_low_entropy_outliers_are_not_trained_on() -> None:
    """The quartiles are 0.625 and 1.75, so the cutoff is 0.0625 at 0.5 IQR and 0.34375 at 0.25 IQR."""
    tally = replace(tally_of(["7"] * 6), entropies=(1.0, 0.1, 2.0, 0.5, 1.0, 2.0))
    assert not low_entropy_outliers(tally, 0.5).any()
    assert np.flatnonzero(low_entropy_outliers(tally, 0.25)).tolist() == [1]
    for num, expected in ((None, [0, 2, 3, 4, 5]), (3, [0, 2])):
        section = TrainSubsetSection(num_completions=num, entropy_iqr=0.25)
        assert np.flatnonzero(choose_trained(tally, section)).tolist() == expected
    assert choose_trained(tally, TrainSubsetSection()).all()
    assert choose_trained(tally_of(["7"] * 6), TrainSubsetSection(entropy_iqr=0.25)).all(), "entropies are not known"


def test_stopped_completions_are_excluded_from_entropy_quartiles() -> None:
    outcomes = (Outcome.ANSWERED,) * 4 + (Outcome.STOPPED,) * 4
    tally = replace(tally_of(["7"] * 8), outcomes=outcomes, entropies=(1.0, 1.0, 1.0, 0.9) + (0.0,) * 4)
    assert np.flatnonzero(low_entropy_outliers(tally, 0.75)).tolist() == [3]
