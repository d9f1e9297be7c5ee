"""Tests what the driver sends to each rank in a step, by counting the bytes and calls."""

import pickle
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from quorum.learner.batching import StepFactors, StepSums, plan_step
from quorum.learner.handoff import needed_completions, split_plans
from quorum.learner.model.packed import collate
from quorum.learner.rank import UpdateReply
from quorum.learner.rank_group import LearnerRanks
from quorum.learner.sync.transfer import Member, TransferRequest
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.rollout.cost import sample_lengths
from quorum.sync.messages import TensorMeta, WeightManifest, WeightUpdate
from quorum.types import Completion, Observation, Role, RolloutGroup, ScoreReceipt, TrainingBatch
from quorum.utils.profiling import PeakMemory
from tests.support.builders import run_config

ray = pytest.importorskip("ray")
K, PROMPT = 16, 100


class Stored:
    """Stands in for a reference to an object in Ray's store, which is serialized as an ID."""

    def __init__(self, value):
        self.value = value

    def __reduce__(self):
        return bytes, (b"0" * 28,)


@pytest.fixture(autouse=True)
def local_references(monkeypatch):
    monkeypatch.setattr(ray, "ObjectRef", Stored)
    monkeypatch.setattr(ray, "put", Stored)
    monkeypatch.setattr(ray, "wait", lambda refs, **_: (refs, []))
    monkeypatch.setattr(ray, "get", lambda refs, **_: [ref.value for ref in refs])


def config_of(num_ranks, limit, **learner):
    rollout = {"max_completion_tokens": limit, "prompts_per_step": 2 * num_ranks, "completions_per_prompt": K}
    return run_config(learner={"num_ranks": num_ranks, "zero_stage": 2, **learner}, rollout=rollout)


def batch_of(num_groups, mean, limit):
    lengths = sample_lengths((1, num_groups, K), mean, limit)[0].round().astype(int).tolist()
    same = {"trained": (True,) * K, "truncated": (False,) * K, "rewards": (0.0, 1.0) * (K // 2), "reward_hash": ""}
    receipts = [
        ScoreReceipt(group_id=number, prompt_tokens=PROMPT, completion_tokens=tuple(own), **same)
        for number, own in enumerate(lengths)
    ]
    return TrainingBatch(step=0, branch=0, groups=(None,) * num_groups, receipts=tuple(receipts))


class CountingRank:
    def __init__(self):
        self.counts = Counter()

    def __getattr__(self, method):
        def remote(*arguments):
            self.counts.update(calls=1, bytes=len(pickle.dumps(arguments)))
            sums = StepSums(1, 0, 1, 0.0, 1.0, 1e-6, 0.0, Counter())
            return Stored(UpdateReply(sums, [], PeakMemory(), 0.0) if method == "train" else None)

        return SimpleNamespace(remote=remote)


def sent_per_rank(num_ranks):
    """Return the mean calls and bytes that one step and one sync send to a rank other than rank 0."""
    ranks = [CountingRank() for _ in range(num_ranks)]
    learner = LearnerRanks(config_of(num_ranks, 1024), ranks, "cuda")
    learner._may_share = True
    learner.update(batch_of(2 * num_ranks, 400, 1024))
    learner.describe_version(1, 0)
    manifest = WeightManifest(version=1, incarnation=0, buckets=((TensorMeta("weight", "bfloat16", (1,)),),))
    members = tuple(Member(f"sampler-{slot}", slot, 1, "handle") for slot in range(num_ranks))
    update = WeightUpdate(manifest=manifest, epoch=0, verify=True, timeout_seconds=1)
    learner.send(TransferRequest(members, "ipc", update, 1))
    return [np.mean([rank.counts[name] for rank in ranks[1:]]) for name in ("calls", "bytes")]


@pytest.mark.slow
def test_a_rank_gets_as_many_calls_and_bytes_among_1024_ranks_as_among_8():
    (few_calls, few_bytes), (many_calls, many_bytes) = sent_per_rank(8), sent_per_rank(1024)
    assert few_calls == many_calls == 3
    assert many_bytes < 1.2 * few_bytes


def test_a_rank_rebuilds_its_plan_from_the_two_parts():
    batch = batch_of(8, 400, 1024)
    plans = plan_step(batch, config_of(4, 1024, updates_per_step=2), "cuda")
    common, own_plans = split_plans(plans, batch, StepFactors(kl=2.0), None)
    for plan, own in zip(plans, own_plans, strict=True):
        joined = own.joined_with(common)
        assert joined.updates == plan.updates and joined.factors.kl == 2.0
        assert joined.groups.keys() == needed_completions(plan).keys()


def group_of(receipt):
    def completion(index, length):
        tokens = np.arange(length, dtype=np.int32) + index
        return Completion(
            index=index,
            token_ids=tokens,
            text="abc" * length,
            rollout_logprobs=tokens.astype(np.float32),
            finish_reason="stop",
            spans=(),
            observations=(Observation(position=1, token_ids=tokens[:2], text="tool output"),),
        )

    completions = tuple(map(completion, range(K), receipt.completion_tokens))
    names = {"prompt_id": "", "branch": 0, "role": Role.TRAIN, "data_source": "", "prompt_text": ""}
    prompt = np.full(PROMPT, receipt.group_id, np.int32)
    return RolloutGroup(group_id=receipt.group_id, prompt_token_ids=prompt, completions=completions, **names)


def test_long_completions_reach_a_rank_without_text_and_without_the_other_ranks_tokens():
    batch = batch_of(32, 8000, 24_576)
    groups = [group_of(receipt) for receipt in batch.receipts]
    plans = plan_step(batch, config_of(16, 24_576), "cuda")

    def select_tokens(selections, refs):
        return GroupLogWriter.select_tokens(None, selections, *(ref.value for ref in refs))

    _, own_plans = split_plans(plans, replace(batch, groups=tuple(groups)), StepFactors(), select_tokens)
    for plan, own in zip(plans, own_plans, strict=True):
        selected = pickle.dumps(own.groups)
        assert len(selected) < len(pickle.dumps([groups[position] for position in own.groups])) / 8
        assert b"abcabc" not in selected and b"tool output" not in selected
        for micro_batch in (*plan.updates[0].micro_batches, *plan.updates[0].kl_sample.micro_batches):
            ours, whole = collate(micro_batch, own.groups), collate(micro_batch, groups)
            assert np.array_equal(ours.input_ids, whole.input_ids) and np.array_equal(ours.targets, whole.targets)


def test_the_kl_sample_stays_within_its_limit():
    batch = batch_of(64, 400, 1024)
    sizes = []
    for limit in (None, 5000):
        [plan] = plan_step(batch, config_of(1, 1024, max_kl_sample_tokens=limit), "cuda")
        sizes.append(sum(row.completion_tokens for row in plan.updates[0].kl_sample.rows))
    assert 3000 < sizes[1] <= 5000 < sizes[0]


def test_a_sampler_gets_only_the_ipc_handles_of_its_own_gpus():
    member = Member("sampler-1", 0, 2, None, shared_ranks=(2, 3))
    by_rank = {rank: {f"GPU-{rank}": (rank,)} for rank in range(1024)}
    assert member.select_handles(by_rank) == {"GPU-2": (2,), "GPU-3": (3,)}
    assert len(member._replace(shared_ranks=()).select_handles(by_rank)) == 1024


def test_ranks_that_share_prompts_do_not_wait_for_a_selection_of_tokens():
    batch = batch_of(180, 400, 1024)  # A third of 256 groups have been dropped.
    plans = plan_step(batch, config_of(32, 1024, updates_per_step=4), "cuda")
    _, own_plans = split_plans(plans, batch, StepFactors(), lambda *_: pytest.fail("The tokens were selected."))
    assert sum(len(own.groups) for own in own_plans) > 2 * 180
