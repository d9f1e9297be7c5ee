"""Tests for splitting a step into updates, ranks and micro-batches, and for collating micro-batches."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.configs.schema import LearnerSection
from quorum.learner.batching import MIN_BUCKET_ELEMENTS, bucket_elements, plan_step
from quorum.learner.micro_batches import MIN_REPEATED_SHARE, REPEATED_WEIGHT, Row, computed_tokens, plan_rows
from quorum.learner.model.packed import collate
from quorum.types import TrainingBatch
from tests.support.builders import make_group, make_prompt, make_receipt, make_scored
from tests.support.integration.learner_processes import make_config

NO_MODEL = Path("unused")


def rows_of(shapes):
    """Build rows from one (prompt length, completion lengths) pair per group."""
    return [Row(i, j, prompt + n, prompt) for i, (prompt, sizes) in enumerate(shapes) for j, n in enumerate(sizes)]


rows_of_groups = st.builds(
    rows_of,
    st.lists(st.tuples(st.integers(1, 50), st.lists(st.integers(1, 300), max_size=20)), max_size=8),
)


@given(rows_of_groups, st.integers(1, 5), st.integers(1, 2000))
def test_every_row_is_planned_once_and_ranks_get_equally_many_micro_batches(rows, num_ranks, max_tokens):
    plan = plan_rows(rows, num_ranks, max_tokens)
    assert sorted(row.key for rank in plan for batch in rank for row in batch) == [row.key for row in rows]
    assert len(plan) == num_ranks and len(set(map(len, plan))) == 1
    for batch in (batch for rank in plan for batch in rank):
        assert len(batch) <= 1 or size(batch) <= max_tokens
        assert list(batch) == sorted(batch, key=lambda row: (row.shared_segments, -row.num_tokens))


def size(batch):
    """Return the token count that the micro-batch limit applies to, including the cost of reused prompts."""
    prompts = {row.group: row.prompt_tokens for row in batch if row.is_shared}
    repeats = [row for row in batch if row.is_shared]
    copies = sum(-(-row.prompt_tokens // REPEATED_WEIGHT) for row in repeats)
    copies -= sum(-(-tokens // REPEATED_WEIGHT) for tokens in prompts.values())
    return computed_tokens(batch) + copies


@given(rows_of_groups, st.integers(1, 5), st.integers(1, 2000), st.booleans())
def test_prompts_are_shared_exactly_when_repetition_exceeds_the_threshold(rows, num_ranks, max_tokens, may_share):
    plan = plan_rows(rows, num_ranks, max_tokens, may_share=may_share)
    repeated = sum(row.prompt_tokens for row in rows) - sum({row.group: row.prompt_tokens for row in rows}.values())
    wanted = may_share and repeated > MIN_REPEATED_SHARE * sum(row.num_tokens for row in rows)
    planned = sorted(row for rank in plan for batch in rank for row in batch)
    assert planned == [row._replace(is_shared=wanted) for row in rows]


def test_overlong_row_gets_a_separate_micro_batch():
    [own] = plan_rows(rows_of([(10, [90, 30, 30, 20])]), 1, 80, may_share=False)
    assert [[row.num_tokens for row in batch] for batch in own] == [[100], [40], [40, 30]]


def test_fewer_completions_than_ranks_leave_dummies():
    assert [len(own[0]) for own in plan_rows(rows_of([(3, [5])]), 3, 100)] == [1, 0, 0]


@pytest.mark.parametrize(
    ("may_share", "ids", "lengths", "continues", "positions"),
    [
        (False, [3, 4, 5, 7, 8, 9, 3, 4, 5, 6], (6, 4), (), [2, 3, 4, 8]),
        (True, [3, 4, 5, 7, 8, 9, 6], (3, 3, 1), (-1, 0, 0), [2, 3, 4, 2]),
    ],
)
def test_collated_positions_point_at_the_token_before_each_target(may_share, ids, lengths, continues, positions):
    """A shared prompt comes first, and its last position predicts the first token of each completion."""
    group = make_group([(7, 8, 9), (6,)], prompt=make_prompt(0, (3, 4, 5)))
    [[micro_batch]] = plan_rows(rows_of([(3, [3, 1])]), 1, 100, may_share=may_share)
    batch = collate(micro_batch, {0: group})
    assert (batch.input_ids.tolist(), batch.lengths, batch.continues) == ([ids], lengths, continues)
    assert (batch.positions.tolist(), batch.targets.tolist()) == (positions, [7, 8, 9, 6])
    assert batch.rows.tolist() == [0, 0, 0, 1]
    split = batch.split(np.arange(4, dtype=np.float32))
    assert {key: values.tolist() for key, values in split.items()} == {(0, 0): [0, 1, 2], (0, 1): [3]}
    assert batch.joined(split).tolist() == [0, 1, 2, 3]


@given(
    st.lists(st.tuples(st.integers(1, 9), st.lists(st.integers(1, 9), min_size=1, max_size=5)), min_size=1, max_size=5),
    st.integers(20, 200),
)
def test_expanding_a_shared_row_gives_the_row_without_sharing(shapes, max_tokens):
    """Prepending the shared prompt to each completion must reproduce the unshared tokens, positions and targets."""
    tokens = iter(range(10**6))

    def draw(count):
        return [next(tokens) for _ in range(count)]

    made = {
        i: make_group([draw(n) for n in c], group_id=i, prompt=make_prompt(i, draw(p)))
        for i, (p, c) in enumerate(shapes)
    }
    for micro_batch in plan_rows(rows_of(shapes), 1, max_tokens)[0]:
        batch = collate(micro_batch, made)
        plain = collate([row._replace(is_shared=False) for row in micro_batch], made)
        parts = np.split(batch.input_ids[0], np.cumsum(batch.lengths)[:-1])
        if batch.continues:
            parts = [np.r_[parts[i], part] for part, i in zip(parts, batch.continues, strict=True) if i >= 0]
        assert np.concatenate(parts).tolist() == plain.input_ids[0].tolist()
        assert batch.input_ids.shape[1] == computed_tokens(micro_batch)
        assert (batch.input_ids[0][batch.positions] == plain.input_ids[0][plain.positions]).all()
        assert (batch.targets == plain.targets).all() and (batch.rows == plain.rows).all()


def batch_of(train_masks):
    """Build one group per mask. Group i has two completions, of 2 + i tokens and 1 token."""
    scored = [
        make_scored(make_group([[5] * (2 + i), [7]], group_id=i), [1, 0], train_mask=mask)
        for i, mask in enumerate(train_masks)
    ]
    return TrainingBatch(
        step=0, branch=0, groups=tuple(one.group for one in scored), receipts=tuple(map(make_receipt, scored))
    )


def test_groups_are_split_evenly_and_in_order_across_updates():
    """Four updates over two epochs give two parts. The third group has nothing to train on and is in neither part."""
    masks = [[True, True], [False, True], [False, False], [True, False], [True, True], [True, True]]
    planned = plan_step(batch_of(masks), make_config(NO_MODEL, updates_per_step=4, epochs_per_step=2))
    for orders in planned:
        assert orders.num_epochs == 2
        shares = [(share.positions, share.num_tokens, share.num_completions) for share in orders.updates]
        assert shares == [((0, 1, 3), 3 + 1 + 5, 4), ((4, 5), 7 + 8, 4)]
    rows = [sorted(row.key for orders in planned for row in orders.updates[i].rows) for i in range(2)]
    assert rows == [[(0, 0), (0, 1), (1, 1), (3, 0)], [(4, 0), (4, 1), (5, 0), (5, 1)]]


def shares_of(rewards, **learner):
    """Plan one update with one group per reward pair. Return the sets of groups [without, with] a backward pass."""
    scored = [make_scored(make_group([[5] * 3, [6] * 3], group_id=i), pair) for i, pair in enumerate(rewards)]
    groups, receipts = tuple(one.group for one in scored), tuple(map(make_receipt, scored))
    config = make_config(NO_MODEL, num_ranks=1, **learner)
    [orders] = plan_step(TrainingBatch(step=0, branch=0, groups=groups, receipts=receipts), config)
    [share] = orders.updates
    parts = share.micro_batches[: share.num_without_gradient], share.micro_batches[share.num_without_gradient :]
    return [{row.group for micro_batch in part for row in micro_batch} for part in parts]


def test_groups_with_equal_rewards_skip_the_backward_pass():
    assert shares_of([[1, 0], [1, 1], [0, 0]], algorithm={"name": "rloo"}) == [{1, 2}, {0}]
    assert shares_of([[1, 1]], algorithm={"name": "rloo"}) == [{0}, set()], (
        "a dummy micro-batch provides the backward pass"
    )


@pytest.mark.parametrize(
    "learner",
    [
        {"algorithm": {"name": "reinforce"}},
        {"algorithm": {"name": "reinforce_pp_baseline"}},
        {"kl": {"coefficient": 0.1}},
        {"entropy_coefficient": 0.1},
        {"zero_stage": 3, "offload": "all"},
        {"zero_stage": 3, "offload": "all", "skip": {"enabled": False}},
    ],
)
def test_groups_that_may_have_a_gradient_get_a_backward_pass(learner):
    assert shares_of([[1, 2], [1, 1]], **learner) == [set(), {0, 1}]


def test_empty_updates_are_not_planned():
    [orders] = plan_step(batch_of([[True, True]] * 2), make_config(NO_MODEL, num_ranks=1, updates_per_step=8))
    assert [share.positions for share in orders.updates] == [(0,), (1,)]
    assert plan_step(batch_of([[False, False]]), make_config(NO_MODEL)) == []


@pytest.mark.parametrize(("zero", "elements"), [({}, MIN_BUCKET_ELEMENTS), ({"reduce_bucket_size": 50}, 50)])
def test_bucket_size_follows_the_setting_and_fits_the_largest_parameter(zero, elements):
    section = LearnerSection(deepspeed={"zero_optimization": zero})
    assert bucket_elements(100, 7, section) == elements
    assert bucket_elements(100, MIN_BUCKET_ELEMENTS + 1, section) == MIN_BUCKET_ELEMENTS + 1
