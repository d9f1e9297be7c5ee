"""Tests that shared prefixes and tool output leave the gradient equal to that of plain, masked sequences."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

torch = pytest.importorskip("torch")

from quorum.configs.learner_sections import OverlongSection  # noqa: E402
from quorum.learner import devices  # noqa: E402
from quorum.learner.batching import StepTable, plan_step  # noqa: E402
from quorum.learner.micro_batches import REPEATED_WEIGHT, computed_tokens  # noqa: E402
from quorum.learner.model.attention import contexts_of  # noqa: E402
from quorum.learner.model.packed import collate  # noqa: E402
from quorum.learner.model.policy import Forward, Policy  # noqa: E402
from quorum.types import Observation, TrainingBatch  # noqa: E402
from quorum.types.prompt_prefixes import PROMPT_BLOCK_TOKENS  # noqa: E402
from tests.support.builders import make_completion, make_group, make_prompt, make_receipt, make_scored  # noqa: E402
from tests.support.integration.learner_processes import make_config  # noqa: E402
from tests.support.learner.fast_kernels import variable_lengths_by_hand  # noqa: E402
from tests.support.learner.tiny_policy import tiny_model  # noqa: E402


def groups_of(prompts, completions):
    return [make_group(completions, group_id=i, prompt=make_prompt(i, one)) for i, one in enumerate(prompts)]


def planned(groups, device="cpu", may_share=True, num_ranks=1, **learner):
    """Return each rank's part of one update, in which every completion has a gradient."""
    receipts = tuple(make_receipt(make_scored(one, [1] + [0] * (len(one.completions) - 1))) for one in groups)
    batch = TrainingBatch(step=0, branch=0, groups=tuple(groups), receipts=receipts)
    config = make_config(Path("unused"), num_ranks=num_ranks, algorithm={"name": "rloo"}, **learner)
    return [plan.updates[0] for plan in plan_step(batch, config, device, may_share=may_share)]


@given(
    st.lists(st.lists(st.integers(3, 4), min_size=1, max_size=7), min_size=1, max_size=7),
    st.integers(1, 3),
    st.integers(20, 400),
)
def test_each_completion_follows_exactly_its_own_prompt(halves, num_ranks, limit):
    """The prompts consist of two kinds of half blocks, so they often nest, repeat or diverge inside a block."""
    groups = groups_of([np.repeat(one, PROMPT_BLOCK_TOKENS // 2).tolist() for one in halves], [[7, 8], [9]])
    seen = []
    for share in planned(groups, "cuda", num_ranks=num_ranks, max_tokens_per_micro_batch=limit):
        for rows in filter(None, share.micro_batches):
            batch = collate(rows, groups)
            contexts = contexts_of(batch.lengths, batch.continues)
            for index, (row, context) in enumerate(zip(rows, contexts[-len(rows) :], strict=True)):
                group = groups[row.group]
                wanted = [*group.prompt_token_ids, *group.completions[row.completion].token_ids]
                assert batch.input_ids[0, context].tolist() == wanted
                assert batch.positions[batch.rows == index].tolist() == context[row.prompt_tokens - 1 : -1].tolist()
                seen.append(row.key)
            computed = computed_tokens(rows)
            assert batch.input_ids.size == computed
            # The charge for computing a token includes one copy of its keys.
            further_copies = sum(map(len, contexts)) - 2 * computed
            assert len(rows) == 1 or computed + max(0, further_copies) / REPEATED_WEIGHT <= limit
    assert sorted(seen) == [(i, j) for i in range(len(groups)) for j in range(2)]


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_a_long_system_prompt_is_computed_once(device):
    groups = groups_of([[3] * 2000 + [4 + i] * 50 for i in range(4)], [[4 + j] * 20 for j in range(4)])
    [share] = planned(groups, device, max_tokens_per_micro_batch=16384)
    assert share.row_tokens == (2000 + 4 * 50 + 16 * 20,)


def test_a_long_prompt_does_not_raise_the_configured_limit():
    groups = groups_of([[3] * 2000], [[4 + j] * 20 for j in range(4)])
    [share] = planned(groups, max_tokens_per_micro_batch=2048)
    assert share.row_tokens == (2020,) * 4


EPISODES = [
    [[5, 6], [20, 21, 22], [7], [23], [8, 9]],
    [[5, 6], [24, 25, 26], [7], [23], [8, 9]],  # Only the tool output differs from the first episode.
    [[10, 11, 12]],
    [[13], []],
]
"""Each episode alternates between sampled tokens and tool output."""


def episode(index, turns):
    ends = np.cumsum([len(turn) for turn in turns[::2]]).tolist()
    seen = (Observation(position=end, token_ids=np.int32(ids)) for end, ids in zip(ends, turns[1::2], strict=False))
    return replace(make_completion(index, np.concatenate(turns[::2]).tolist()), observations=tuple(seen))


@pytest.mark.parametrize("layout", ["separate", "shared", "shared with the GPU's kernel"])
def test_gradient_equals_that_of_a_plainly_masked_reference(monkeypatch, layout):
    system, other = np.random.default_rng(0).integers(3, 32, (2, 70)).tolist()
    prompts = [[*system, 3], other[:5], [*system, 4, 5], system[:20] + other]
    groups = groups_of(prompts, [episode(*one) for one in enumerate(EPISODES)])
    advantages = torch.linspace(-1, 2, 16).view(4, 4)
    plain, policy = tiny_model(), Policy(tiny_model(), temperature=1.0)
    for prompt, weights in zip(prompts, advantages, strict=True):
        for turns, weight in zip(EPISODES, weights, strict=True):
            ids = torch.tensor(prompt + [token for turn in turns for token in turn])
            mask = torch.tensor([False] * len(prompt) + [i % 2 == 0 for i, turn in enumerate(turns) for _ in turn])
            logprobs = plain(input_ids=ids[None]).logits[0, :-1].log_softmax(-1).gather(-1, ids[1:, None])[:, 0]
            (weight * logprobs * mask[1:]).sum().backward()
    if "GPU" in layout:
        monkeypatch.setitem(devices.DEVICES, "cpu", devices.DEVICES["cuda"])
        monkeypatch.setattr(devices, "has_varlen_kernel", lambda *_: True)
        monkeypatch.setattr("quorum.learner.model.attention.varlen_attn", variable_lengths_by_hand)
    [share] = planned(groups, may_share=layout != "separate", max_tokens_per_micro_batch=2048)
    assert share.num_tokens == 4 * 14, "the loss is divided by the sampled tokens only"
    for rows in share.micro_batches:
        batch = collate(rows, groups)
        logprobs, _ = Forward(policy, policy, torch.device("cpu"))(batch)
        sum(advantages[key] * values.sum() for key, values in batch.split(logprobs).items()).backward()
    wanted, found = (torch.cat([p.grad.flatten() for p in model.parameters()]) for model in (plain, policy))
    assert (found - wanted).norm() <= 1e-5 * wanted.norm()


def test_a_shared_prefix_does_not_shrink_the_sample_for_the_update_kl():
    groups = groups_of([[3] * 2000 + [4 + i] * 50 for i in range(64)], [[4 + j] * 5 for j in range(8)])
    assert len(planned(groups)[0].kl_sample.rows) == 64 * 8 // 16


def test_tool_output_counts_toward_the_length_penalty_even_if_it_did_not_fit():
    [group] = groups_of([[3]], [episode(0, EPISODES[0]), replace(episode(1, EPISODES[3]), finish_reason="length")])
    table = StepTable.of([make_receipt(make_scored(group, [0, 0]))], OverlongSection(penalty_tokens=4, penalty=1), 10)
    assert table.rewards.tolist() == [[-0.75, -1.0]]
