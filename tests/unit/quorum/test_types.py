"""Tests that IDs and seeds are stable across releases, and that pipeline objects serialize losslessly."""

import copy
import dataclasses
import pickle

import numpy as np

from quorum import types
from quorum.bench.models import make_request
from quorum.rollout.packed_request import packed_request, unpacked_request
from quorum.sync import messages
from quorum.sync.messages import WeightManifest
from quorum.types import COMPLETION_INDEX_BITS, GroupKey, Role, RolloutGroup, VersionSpan, group_seed, prompt_id_of
from tests.support.builders import make_completion, make_group


def test_a_prompts_id_depends_on_source_and_row_and_nothing_else() -> None:
    assert prompt_id_of("math", "17") == "5b9d90ac484ef6eb07be57c23e842351"
    assert len({prompt_id_of("a", "bc"), prompt_id_of("ab", "c"), prompt_id_of("a", "b")}) == 3


def test_group_seeds_leave_room_for_every_completion_and_differ_by_identity() -> None:
    keys = [GroupKey(branch, role, index) for branch in (0, 1) for role in Role for index in range(200)]
    seeds = {group_seed(7, key) for key in keys}
    assert len(seeds) == len(keys)
    assert all(seed % (1 << COMPLETION_INDEX_BITS) == 0 and 0 <= seed < 2**63 for seed in seeds)
    assert group_seed(7, keys[0]) != group_seed(8, keys[0])
    assert group_seed(7, GroupKey(0, Role.TRAIN, 5)) == 4291906275306897408, "stored runs are gone on with"


def test_a_groups_content_hash_covers_tokens_logprobs_and_their_split() -> None:
    first = make_group([make_completion(0, [1, 2]), make_completion(1, [3])])
    same = make_group([make_completion(0, [1, 2]), make_completion(1, [3])])
    others = [
        make_group([make_completion(0, [1, 2]), make_completion(1, [4])]),
        make_group([make_completion(0, [1]), make_completion(1, [2, 3])]),
        make_group([make_completion(0, [1, 2]), make_completion(1, [3], logprobs=[-1.0000001])]),
    ]
    assert first.content_hash() == same.content_hash()
    assert len({first.content_hash(), *(group.content_hash() for group in others)}) == 4


def test_no_object_before_the_vote_can_carry_an_answer() -> None:
    for flowing in (types.Prompt, types.GroupRequest, types.RolloutGroup, types.Completion):
        names = {field.name for field in dataclasses.fields(flowing)}
        assert not names & {"answer", "label", "reference", "ground_truth", "solution"}, flowing


def test_a_manifest_lists_tensors_in_sending_order() -> None:
    a, b, c = (messages.TensorMeta(name, "float32", (2,)) for name in "abc")
    assert WeightManifest(version=1, incarnation=0, buckets=((a, b), (c,))).tensors == (a, b, c)


def test_a_pickled_group_is_the_same_bit_for_bit() -> None:
    odd = np.frombuffer(np.array([0x7FC00001, 0x80000000, 0xFF800000], dtype=np.uint32).tobytes(), dtype=np.float32)
    group = make_group(
        [
            make_completion(0, [5, 6, 7], text="a", logprobs=odd, version=3),
            make_completion(1, [], text="", finish_reason="abort"),
            make_completion(2, [9], text="\\boxed{\u00e9}", finish_reason="length"),
        ],
        group_id=7,
    )
    for again in (pickle.loads(pickle.dumps(group)), copy.deepcopy(group)):
        assert isinstance(again, RolloutGroup)
        assert again.content_hash() == group.content_hash()
        assert again.key == group.key and again.prompt_id == group.prompt_id
        assert again.prompt_token_ids.tolist() == group.prompt_token_ids.tolist()
        for one, other in zip(group.completions, again.completions, strict=True):
            assert one.rollout_logprobs.tobytes() == other.rollout_logprobs.tobytes()
            assert (one.index, one.text, one.finish_reason) == (other.index, other.text, other.finish_reason)
            assert all(isinstance(span, VersionSpan) for span in other.spans) and one.spans == other.spans
            assert (other.token_ids.dtype, other.rollout_logprobs.dtype) == (np.int32, np.float32)


def test_a_group_without_completions_can_be_pickled() -> None:
    assert pickle.loads(pickle.dumps(make_group([]))).completions == ()


def test_packed_request_is_restored_with_or_without_a_voter() -> None:
    request = make_request(0, 4, 0)
    for one in (request, dataclasses.replace(request, voter="v")):
        found = unpacked_request(packed_request(one))
        assert found.voter == one.voter
        assert found.key == request.key and found.prompt.token_ids.tolist() == request.prompt.token_ids.tolist()
