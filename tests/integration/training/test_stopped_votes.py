"""Tests that stopping vote-only completions early saves tokens without affecting the trained completions."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pytest

from quorum.bench.components.scale import rollout_section, sampler_settings
from quorum.bench.models import make_request
from quorum.configs.schema import DeadlineSection, VotingSection
from quorum.rollout.pool import SamplerPool
from quorum.types import Outcome, Resolution, RolloutGroup, ScoreReceipt, Tally
from quorum.voting.resolve import resolve
from quorum.voting.rewards.subset import vote_only_indices
from quorum.voting.service import VotingService
from tests.support.integration.local_ray import local_ray
from tests.support.rollouts import ListedPlacements

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.xdist_group("ray")]

VOTES, TRAINED, GROUPS = 64, 32, 4
DEADLINES = DeadlineSection(start_seconds=120, vote_seconds=60, stop_seconds=20, rollout_seconds=60)
VOTING = VotingSection.model_validate({"train": {"num_completions": TRAINED, "choose": "random"}})
# Agreement averages 0.8, and lengths vary widely, as in reasoning tasks. 16 completions generate at a time.
ENGINE = {
    "answers": (r"\boxed{1}", r"\boxed{2}", r"\boxed{3}"),
    "weights": (0.8, 0.1, 0.1),
    "max_thinking_tokens": 200,
    "seconds_per_token": 0.004,
    "max_running": 16,
}


@dataclass(frozen=True)
class Vote:
    """Takes one group from generation through voting to its rewards."""

    group: RolloutGroup
    tally: Tally
    resolution: Resolution
    receipt: ScoreReceipt

    def tokens(self, *, trained: bool) -> int:
        pairs = zip(self.group.completions, self.receipt.trained, strict=True)
        return sum(len(completion.token_ids) for completion, is_trained in pairs if is_trained == trained)


@pytest.fixture(scope="module", autouse=True)
def cluster() -> None:
    local_ray()


def _vote(pool: SamplerPool, service: VotingService, voter: Any) -> list[Vote]:
    import ray

    refs: dict[int, Any] = {}
    for group_id in range(GROUPS):
        vote_only = vote_only_indices(group_id, VOTES, VOTING.train) if voter is not None else ()
        pool.submit(replace(make_request(group_id, VOTES, seed=0), vote_only=vote_only, voter=voter))
    while len(refs) < GROUPS:
        refs |= {done.request.key.group_id: done.group_ref for done in pool.poll(1.0)}
    ordered = [refs[group_id] for group_id in range(GROUPS)]
    tallies = [service.fetch(ticket) for ticket in [service.tally(ref) for ref in ordered]]
    resolutions = resolve(tallies, VOTING)
    [ticket] = service.reward(list(zip(ordered, tallies, resolutions, strict=True)))
    receipts, groups = service.fetch(ticket), ray.get(ordered, timeout=30)
    return [Vote(*parts) for parts in zip(groups, tallies, resolutions, receipts, strict=True)]


def test_stopping_saves_vote_only_tokens_and_changes_no_label_and_nothing_that_is_trained_on() -> None:
    service = VotingService(VOTING, deadlines=DEADLINES)
    voter = service.any_replica()
    pool = SamplerPool.start(
        ListedPlacements(sampler_settings(["sampler-0"], ENGINE)),
        num_samplers=1,
        section=rollout_section(GROUPS, VOTES),
        deadlines=DEADLINES,
    )
    try:
        whole, cut = _vote(pool, service, None), _vote(pool, service, voter)
    finally:
        pool.stop(10.0)
        service.stop(10.0)
    assert service.any_replica() is None
    for one, other in zip(whole, cut, strict=True):
        assert other.resolution.pseudo_label == one.resolution.pseudo_label is not None
        assert other.resolution.agreement <= one.resolution.agreement
        mask = one.receipt.trained
        assert other.receipt.trained == mask
        assert sum(mask) == TRAINED
        paid = list(zip(mask, one.receipt.rewards, other.receipt.rewards, strict=True))
        assert all(first == second for is_trained, first, second in paid if is_trained)
        for a, b, is_trained in zip(one.group.completions, other.group.completions, mask, strict=True):
            is_equal = np.array_equal(a.token_ids, b.token_ids) and np.array_equal(
                a.rollout_logprobs, b.rollout_logprobs
            )
            assert is_equal or (not is_trained and b.finish_reason == "abort")
            assert np.array_equal(a.token_ids[: len(b.token_ids)], b.token_ids)
        stopped = [outcome is Outcome.STOPPED for outcome in other.tally.outcomes]
        assert stopped == [completion.finish_reason == "abort" for completion in other.group.completions]
        assert any(stopped)
    drawn = [sum(vote.tokens(trained=False) for vote in votes) for votes in (whole, cut)]
    assert drawn[1] < drawn[0], "how much less, the bench says: here it depends on how busy the voter is"
